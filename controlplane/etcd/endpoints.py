"""Pool of etcd endpoints. An unresponsive endpoint is quarantined until it passes a health probe."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, TypeVar

import grpc

from akv.etcd import etcd_pb2, etcd_pb2_grpc
from controlplane.base.addresses import parse_host_port
from controlplane.base.backoff import Backoff, Random
from controlplane.base.channels import DIRECT_OPTIONS
from controlplane.base.logging import get_logger
from controlplane.base.tasks import cancel_and_wait
from controlplane.etcd.errors import Refusal, classify_error
from controlplane.security.credentials import CredentialsValidityError
from controlplane.security.tls_channel import host_options

if TYPE_CHECKING:
    from akv.etcd.etcd_pb2_grpc import (
        AuthAsyncStub,
        ClusterAsyncStub,
        KVAsyncStub,
        LeaseAsyncStub,
        MaintenanceAsyncStub,
        WatchAsyncStub,
    )

log = get_logger("etcd-client")

# With this gRPC metadata, an etcd member that has no leader fails the call immediately.
HAS_LEADER = (("hasleader", "true"),)
PROBE_SECONDS = 0.3
PROBES_BEFORE_NEW_CHANNEL = 4
CLOSE_GRACE_SECONDS = 10.0
# An unreachable gRPC target, used while there is no valid certificate. The path appears in the errors of
# failed calls, and so shows the cause.
_NO_VALID_CERTIFICATE = "unix:/dev/null/no-valid-certificate"

_OPTIONS: tuple[tuple[str, int], ...] = (
    *DIRECT_OPTIONS,
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 1000),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.enable_retries", 0),
    # Accept large responses, because etcd does not paginate the list of leases. If leases fill the database,
    # that list is about a quarter of the database's size.
    ("grpc.max_receive_message_length", 512 << 20),
)


T = TypeVar("T")
# Called for each new channel, so that rotated certificates take effect. Raises CredentialsValidityError.
CredentialsSource = Callable[[], grpc.ChannelCredentials]


class CallFailed(Exception):
    """A gRPC call that ended with a status other than OK."""

    def __init__(self, code: grpc.StatusCode, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.text = text


async def await_rpc(call: Awaitable[T]) -> T:
    """Await a gRPC call.

    Raises:
        CallFailed: The call failed or its channel was closed. gRPC raises CancelledError for a closed
            channel, which must not be confused with cancellation of the calling task.
    """
    try:
        return await call
    except grpc.aio.AioRpcError as error:
        raise CallFailed(error.code(), error.details() or error.code().name) from None
    except asyncio.CancelledError:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise CallFailed(grpc.StatusCode.CANCELLED, "connection closed") from None


class Endpoint:
    """One etcd member's client address (canonical `host:port`), its channel and stubs."""

    def __init__(self, address: str, credentials: CredentialsSource | None) -> None:
        self.address = address
        self.quarantined = False
        self.failed_probes = 0
        self.closed = False
        self._credentials = credentials
        self._open()

    def _new_channel(self) -> grpc.aio.Channel:
        if self._credentials is None:
            return grpc.aio.insecure_channel(self.address, options=_OPTIONS)
        try:
            credentials = self._credentials()
        except CredentialsValidityError:
            # Make calls fail as if the member were down, until `renew` finds a valid certificate.
            return grpc.aio.insecure_channel(_NO_VALID_CERTIFICATE, options=_OPTIONS)
        return grpc.aio.secure_channel(
            self.address, credentials, options=(*_OPTIONS, *host_options(self.address))
        )

    def _open(self) -> None:
        self.channel = self._new_channel()
        self.auth: AuthAsyncStub = etcd_pb2_grpc.AuthStub(self.channel)
        self.kv: KVAsyncStub = etcd_pb2_grpc.KVStub(self.channel)
        self.lease: LeaseAsyncStub = etcd_pb2_grpc.LeaseStub(self.channel)
        self.watch: WatchAsyncStub = etcd_pb2_grpc.WatchStub(self.channel)
        self.cluster: ClusterAsyncStub = etcd_pb2_grpc.ClusterStub(self.channel)
        self.maintenance: MaintenanceAsyncStub = etcd_pb2_grpc.MaintenanceStub(self.channel)

    async def renew(self) -> None:
        """Replace the channel, which may be half-open or in a DNS backoff that lasts minutes."""
        old = self.channel
        self._open()
        await old.close()

    async def close(self) -> None:
        """Reject new calls and cancel pending calls."""
        self.closed = True
        await self.channel.close()

    async def probe(self) -> str | None:
        """Return None if the member responds and has a leader, otherwise the error text.

        Gateways may not call Status, but etcd 3.5.30 checks for a leader before it checks permissions. A
        denial therefore counts as success.
        """
        status = self.maintenance.Status
        try:
            await await_rpc(status(etcd_pb2.StatusRequest(), timeout=PROBE_SECONDS, metadata=HAS_LEADER))
        except CallFailed as failed:
            return (
                None
                if classify_error(failed.code, failed.text).refusal is Refusal.PERMISSION_DENIED
                else failed.text
            )
        return None


class EndpointPool:
    """The endpoints of one client, in order of preference.

    The endpoint that responded most recently comes first, and quarantined endpoints come last. Calls in
    progress on a removed endpoint get `CLOSE_GRACE_SECONDS` to finish.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        credentials: CredentialsSource | None,
        uniform: Random = random.random,
    ) -> None:
        self._credentials = credentials
        self._uniform = uniform
        self._endpoints: dict[str, Endpoint] = {}
        self._preferred = 0
        self._wake = asyncio.Event()
        self._removed: dict[Endpoint, asyncio.Task[None]] = {}
        self.replace(addresses)
        self._prober = asyncio.create_task(self._probe_forever(), name="etcd-probe")

    @property
    def addresses(self) -> tuple[str, ...]:
        """Canonical addresses in the order in which they were given."""
        return tuple(self._endpoints)

    def replace(self, addresses: Sequence[str]) -> None:
        """Replace the endpoints, keeping the channel of each address that is still listed.

        Raises:
            ValueError: `addresses` is empty or has a malformed address.
        """
        desired = list(dict.fromkeys(canonical_endpoint(address) for address in addresses))
        if not desired:
            raise ValueError("an etcd client needs at least one endpoint (host:port)")
        before = self._endpoints
        current = self.candidates()[0].address if before else desired[0]
        self._endpoints = {
            address: before.get(address) or Endpoint(address, self._credentials) for address in desired
        }
        self._preferred = desired.index(current) if current in desired else 0
        for address in before.keys() - self._endpoints.keys():
            removed = before[address]
            removed.closed = True
            self._removed[removed] = asyncio.create_task(self._close_later(removed))

    def candidates(self) -> list[Endpoint]:
        """All endpoints, best first."""
        endpoints = list(self._endpoints.values())
        rotated = endpoints[self._preferred :] + endpoints[: self._preferred]
        return sorted(rotated, key=lambda endpoint: endpoint.quarantined)

    def get(self, address: str) -> Endpoint:
        """Look up an endpoint, raising `KeyError` for an unknown address."""
        return self._endpoints[canonical_endpoint(address)]

    def mark_healthy(self, endpoint: Endpoint) -> None:
        """Prefer this endpoint and lift its quarantine."""
        if endpoint.quarantined:
            self._release(endpoint)
        addresses = list(self._endpoints)
        if endpoint.address in self._endpoints:
            self._preferred = addresses.index(endpoint.address)

    def avoid(self, endpoint: Endpoint) -> None:
        """Prefer the next endpoint over `endpoint`, without a quarantine."""
        addresses = list(self._endpoints)
        if addresses and addresses[self._preferred] == endpoint.address:
            self._preferred = (self._preferred + 1) % len(addresses)

    def quarantine(self, endpoint: Endpoint) -> None:
        """Try this endpoint last until a health probe or a call succeeds."""
        if not endpoint.quarantined:
            endpoint.quarantined = True
            self.avoid(endpoint)
        self._wake.set()

    async def close(self) -> None:
        """Stop probing and close all channels, cancelling pending calls."""
        await cancel_and_wait(self._prober, *self._removed.values())
        await asyncio.gather(*(endpoint.close() for endpoint in (*self._endpoints.values(), *self._removed)))

    def _release(self, endpoint: Endpoint) -> None:
        endpoint.quarantined = False
        if endpoint.failed_probes:
            endpoint.failed_probes = 0
            log.info("etcd endpoint recovered", endpoint=endpoint.address)

    async def _close_later(self, endpoint: Endpoint) -> None:
        # Sleep instead of using gRPC's `close(grace)`. Cancelling that call during its grace period would
        # leave the channel reconnecting forever.
        await asyncio.sleep(CLOSE_GRACE_SECONDS)
        await endpoint.close()
        del self._removed[endpoint]

    async def _probe_forever(self) -> None:
        backoff = Backoff(0.1, 1.0, uniform=self._uniform)
        while True:
            suspects = [endpoint for endpoint in self._endpoints.values() if endpoint.quarantined]
            if not suspects:
                backoff.reset()
                self._wake.clear()
                await self._wake.wait()
                continue
            await asyncio.gather(*map(self._probe, suspects))
            await asyncio.sleep(backoff.next())

    async def _probe(self, endpoint: Endpoint) -> None:
        """Run one health probe of a quarantined endpoint.

        An outage is logged only when a probe fails, so one slow call during an election logs nothing.
        """
        if endpoint.closed:
            return
        reason = await endpoint.probe()
        if reason is None:
            if endpoint.quarantined:
                self._release(endpoint)
            return
        endpoint.failed_probes += 1
        if endpoint.failed_probes == 1:
            log.warning("etcd endpoint unreachable", endpoint=endpoint.address, reason=reason)
        if not endpoint.closed and endpoint.failed_probes % PROBES_BEFORE_NEW_CHANNEL == 0:
            await endpoint.renew()


def canonical_endpoint(address: str) -> str:
    """Normalise an address or client URL to `host:port`.

    Raises:
        AddressError: The address is malformed or has no port.
    """
    return str(parse_host_port(address.strip().removeprefix("http://").removeprefix("https://").rstrip("/")))
