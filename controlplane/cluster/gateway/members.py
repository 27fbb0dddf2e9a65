"""Discovers the etcd members by calling GetMembers on the configured cluster hosts."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeVar

import grpc

from akv.v1 import cluster_pb2, cluster_pb2_grpc
from controlplane.base.addresses import AddressError, HostPort, is_loopback, parse_host_port
from controlplane.base.channels import DIRECT_OPTIONS
from controlplane.base.logging import get_logger
from controlplane.base.resolver import ResolveError, resolve
from controlplane.base.version import package_version
from controlplane.etcd.endpoints import CredentialsSource
from controlplane.security.credentials import CredentialsValidityError
from controlplane.security.tls_channel import TLS_OPTIONS

log = get_logger("members")

MAX_MEMBERS = 64

_OPTIONS = (
    *DIRECT_OPTIONS,
    ("grpc.enable_retries", 0),
    ("grpc.max_receive_message_length", 1 << 20),
)

T = TypeVar("T")
UuidCheck = Callable[[str], str | None]


class MembersError(Exception):
    """No usable member list could be obtained."""


@dataclass(frozen=True, slots=True)
class Members:
    """One host's response: its cluster UUID, the etcd client endpoints (`host:port`) and its epoch.

    The epoch increases with each recovery or restore of the cluster. A host that refuses this gateway's
    release sends a `refusal` instead of endpoints.
    """

    host: HostPort
    cluster_uuid: str
    endpoints: tuple[str, ...]
    epoch: int = 0
    refusal: str | None = None


@dataclass(frozen=True, slots=True)
class DiscoveryResult:
    """The members to use, and a message for each host newly rejected for its cluster UUID or epoch."""

    members: Members
    refused: tuple[str, ...]


class MemberSource:
    """Queries cluster hosts for members, starting with the last host that succeeded.

    Args:
        hosts: API addresses in order of preference.
        seconds: Timeout of each name lookup and call.
        credentials: TLS credentials for hosts and etcd. If None, only loopback addresses are allowed.

    Attributes:
        refusal: The reason why the cluster refuses this gateway's release, or None. A refused gateway can
            still send reports through `call_current`.
    """

    def __init__(
        self, hosts: Sequence[HostPort], seconds: float, credentials: CredentialsSource | None = None
    ) -> None:
        self.credentials = credentials
        self.refusal: str | None = None
        self._hosts = tuple(hosts)
        self._seconds = seconds
        self._current: HostPort | None = None
        self._failures: dict[HostPort, str] = {}
        self._deprioritized: dict[HostPort, int] = {}  # a higher rank is tried later
        self._epoch = 0
        self._survey_order = itertools.cycle(self._hosts)
        self._surveyed = False

    def __len__(self) -> int:
        return len(self._hosts)

    def deprioritize(self, members: Members) -> None:
        """Try `members.host` last from now on, because the etcd members it listed returned stale data."""
        self._try_last(members.host)

    async def find(self, check_uuid: UuidCheck) -> DiscoveryResult:
        """Return the members from the first responding host whose cluster passes `check_uuid`.

        Raises:
            MembersError: Every host failed or was rejected, or the cluster refuses this gateway.
        """
        refused: list[str] = []
        for host in self._order():
            try:
                members = await fetch_members(host, self._seconds, self.credentials)
            except MembersError as error:
                self._record_failure(host, str(error))
                continue
            reason = check_uuid(members.cluster_uuid) or self._check_epoch(members)
            if reason is None:
                self.refusal = members.refusal
                if members.refusal is not None:
                    self._current = host
                    self._record_failure(host, members.refusal)
                    raise MembersError(members.refusal)
                self._record_success(host)
                return DiscoveryResult(members, tuple(refused))
            if self._record_failure(host, reason):
                refused.append(f"{host}: {reason}")
        raise MembersError("; ".join(f"{host}: {self._failures[host]}" for host in self._hosts))

    async def call_current(self, rpc: Callable[[grpc.aio.Channel], Awaitable[T]]) -> T:
        """Run `rpc` on the host that `find` last accepted, which is known to be in the right cluster.

        Raises:
            MembersError: There is no such host yet, or the call failed.
        """
        host = self._current
        if host is None:
            raise MembersError("no cluster host has answered yet")
        try:
            return await _call(host, self._seconds, self.credentials, rpc)
        except MembersError:
            # Prefer another host. A host that is cut off from its peers still answers GetMembers, so `find`
            # would otherwise keep choosing that host.
            self._try_last(host)
            raise

    async def survey(self, cluster_uuid: str | None) -> None:
        """Query other hosts for `Members.epoch`, so that `find` can reject hosts that missed a recovery.

        The first call queries all hosts, in case the gateway connected to an outdated host at startup. Each
        later call queries one host, round-robin. Does nothing if `cluster_uuid` is None.
        """
        if cluster_uuid is None:
            return
        hosts = (next(self._survey_order),) if self._surveyed else self._hosts
        self._surveyed = True
        await asyncio.gather(*(self._query_epoch(host, cluster_uuid) for host in hosts))

    async def _query_epoch(self, host: HostPort, cluster_uuid: str) -> None:
        if host == self._current:
            return
        with suppress(MembersError):
            members = await fetch_members(host, self._seconds, self.credentials)
            if members.cluster_uuid == cluster_uuid:
                self._epoch = max(self._epoch, members.epoch)

    def _check_epoch(self, members: Members) -> str | None:
        if members.epoch < self._epoch:
            return "the host has missed a recovery or restore of the cluster"
        self._epoch = members.epoch
        return None

    def _try_last(self, host: HostPort) -> None:
        self._deprioritized[host] = max(self._deprioritized.values(), default=0) + 1

    def _order(self) -> list[HostPort]:
        return sorted(self._hosts, key=lambda host: (self._deprioritized.get(host, 0), host != self._current))

    def _record_failure(self, host: HostPort, reason: str) -> bool:
        """Record a host's failure. If the reason has changed, log the failure and return True."""
        if self._failures.get(host) == reason:
            return False
        self._failures[host] = reason
        log.warning("Member discovery failed", host=str(host), reason=reason)
        return True

    def _record_success(self, host: HostPort) -> None:
        self._current = host
        self._deprioritized.pop(host, None)
        if self._failures.pop(host, None) is not None:
            log.info("Member discovery recovered", host=str(host))


async def fetch_members(
    host: HostPort, seconds: float, credentials: CredentialsSource | None = None
) -> Members:
    """Query one host for the etcd members.

    Raises:
        MembersError: The call failed, or the response has no usable endpoint.
    """

    async def get_members(channel: grpc.aio.Channel) -> cluster_pb2.GetMembersResponse:
        stub: cluster_pb2_grpc.ClusterServiceAsyncStub = cluster_pb2_grpc.ClusterServiceStub(channel)
        request = cluster_pb2.GetMembersRequest(cached=True, release=package_version())
        return await stub.GetMembers(request, timeout=seconds)

    response = await _call(host, seconds, credentials, get_members)
    if response.refusal:
        return Members(host, response.cluster_uuid, (), response.epoch, response.refusal)
    return Members(
        host, response.cluster_uuid, _endpoints(response, secure=credentials is not None), response.epoch
    )


async def _call(
    host: HostPort,
    seconds: float,
    credentials: CredentialsSource | None,
    rpc: Callable[[grpc.aio.Channel], Awaitable[T]],
) -> T:
    target = await _target(host, seconds, secure=credentials is not None)
    async with _channel(target, credentials) as channel:
        try:
            return await rpc(channel)
        except grpc.aio.AioRpcError as error:
            raise MembersError(_describe(error, seconds)) from error


def _channel(target: str, credentials: CredentialsSource | None) -> grpc.aio.Channel:
    if credentials is None:
        return grpc.aio.insecure_channel(target, options=_OPTIONS)
    try:
        return grpc.aio.secure_channel(target, credentials(), options=(*_OPTIONS, *TLS_OPTIONS))
    except CredentialsValidityError as error:
        raise MembersError(str(error)) from error


def _describe(error: grpc.aio.AioRpcError, seconds: float) -> str:
    """Describe an error without gRPC's varying details, so that repeats can be recognised."""
    if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return f"no answer within {seconds:g} s"
    if error.code() is grpc.StatusCode.UNAVAILABLE:
        return _describe_unavailable((error.details() or "").lower())
    return f"{error.code().name.lower()}: {error.details()}"


def _describe_unavailable(details: str) -> str:
    if "verif" in details or "handshake" in details:
        return "host certificate verification failed; check cluster_ca"
    if "connect" in details and "closed" not in details:
        return "no connection"
    return "connection closed by the host; check that it accepts cluster_cert"


async def _target(host: HostPort, seconds: float, *, secure: bool) -> str:
    """Resolve a host to a gRPC target. Without TLS, all its addresses must be loopback.

    A name may resolve to several hosts, and gRPC uses the first address that accepts a connection. The
    addresses are shuffled, so that a retry can avoid a host that accepts connections but cannot answer.
    """
    try:
        addresses = await resolve(host.host, seconds)
    except ResolveError as error:
        raise MembersError(str(error)) from error
    remote = [address for address in addresses if not is_loopback(address)]
    if remote and not secure:
        raise MembersError(f"{remote[0]} is not a loopback address, as insecure-loopback demands")
    ipv6 = ":" in addresses[0]  # A gRPC target cannot mix IPv4 and IPv6 addresses.
    endpoints = [str(HostPort(address, host.port)) for address in addresses if (":" in address) == ipv6]
    random.shuffle(endpoints)
    return endpoints[0] if len(endpoints) == 1 else f"{'ipv6' if ipv6 else 'ipv4'}:{','.join(endpoints)}"


def _endpoints(response: cluster_pb2.GetMembersResponse, *, secure: bool) -> tuple[str, ...]:
    """Return the client endpoints of the started etcd voters, or else of the started learners."""
    if len(response.members) > MAX_MEMBERS:
        raise MembersError(
            f"the host lists {len(response.members)} members; at most {MAX_MEMBERS} are possible"
        )
    started = [member for member in response.members if member.started and member.client_urls]
    usable = [member for member in started if not member.learner] or started
    endpoints = [_endpoint(url, secure=secure) for member in usable for url in member.client_urls]
    if not endpoints:
        raise MembersError("the host lists no started etcd member")
    return tuple(dict.fromkeys(endpoints))


def _endpoint(url: str, *, secure: bool) -> str:
    scheme, separator, rest = url.partition("://")
    expected = "https" if secure else "http"
    if not separator or scheme != expected:
        raise MembersError(
            f"the host lists the etcd address {url!r}, which must begin with {expected}://; "
            "see cluster_security"
        )
    try:
        address = parse_host_port(rest.rstrip("/"))
    except AddressError as error:
        raise MembersError(f"the host lists an invalid etcd address: {error}") from error
    if not secure and not is_loopback(address.host):
        raise MembersError(
            f"the host lists etcd at {address}, which is not a loopback address (insecure-loopback)"
        )
    return str(address)
