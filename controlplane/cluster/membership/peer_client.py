"""gRPC calls to the cluster service on other hosts."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

import grpc

from akv.v1 import cluster_pb2, cluster_pb2_grpc, recovery_pb2, recovery_pb2_grpc
from controlplane.base.addresses import AddressError, HostPort, is_ip_address, is_loopback, parse_host_port
from controlplane.base.request_errors import (
    InvalidRequest,
    NotFound,
    PermissionDenied,
    RequestError,
    Unavailable,
)
from controlplane.cluster.etcd.member_file import HostEpoch, Membership, PeerHost
from controlplane.cluster.membership.view import Admission
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.settings import ClusterSettings

T = TypeVar("T")
JoinResponse = cluster_pb2.JoinClusterResponse
CALL_SECONDS = 5.0
HEALTH_CHECK_SECONDS = 1.0
EPOCH_SECONDS = 2.0
_ERRORS = {
    grpc.StatusCode.NOT_FOUND: NotFound,
    grpc.StatusCode.PERMISSION_DENIED: PermissionDenied,
    grpc.StatusCode.FAILED_PRECONDITION: RequestError,
    grpc.StatusCode.INVALID_ARGUMENT: RequestError,
    grpc.StatusCode.UNAUTHENTICATED: RequestError,
}


def parse_via(text: str, default_port: int, *, secure: bool) -> HostPort:
    """Parse the HOST[:PORT] argument of `add_node -n`.

    Raises:
        InvalidRequest: `text` is malformed, or is a non-loopback IP address while `secure` (mTLS) is False.
    """
    try:
        via = parse_host_port(text, default_port)
    except AddressError as error:
        raise InvalidRequest(f"{error}; specify a host of the cluster as HOST or HOST:PORT") from None
    if secure:
        return via
    if is_ip_address(via.host) and not is_loopback(via.host):
        raise InvalidRequest(
            f"{via.host} is not a loopback address, which AWC_SECURITY=insecure-loopback requires"
        )
    return via


def join_request(
    settings: ClusterSettings, *, replaces: Membership | None = None
) -> cluster_pb2.JoinClusterRequest:
    """Build this host's join request. `replaces` is its previous membership when it rejoins."""
    return cluster_pb2.JoinClusterRequest(
        host=settings.host,
        client_url=settings.client_url,
        peer_url=settings.peer_url,
        witness=settings.witness,
        addresses=settings.addresses,
        rejoin=replaces is not None,
        cluster_uuid=replaces.cluster_uuid if replaces is not None else "",
        lost_member_id=f"{replaces.member_id:016x}" if replaces is not None else "",
        epoch=replaces.epoch if replaces is not None else 0,
    )


async def join(
    host_credentials: HostCredentials, target: str, request: cluster_pb2.JoinClusterRequest
) -> JoinResponse:
    """Call JoinCluster on `target` once.

    Raises:
        Unavailable: No response. Retry, possibly on another host.
        NotFound: This host was removed and must not rejoin automatically.
        RequestError: The request was rejected.
    """
    return await _call(host_credentials, target, lambda stub: stub.JoinCluster(request, timeout=CALL_SECONDS))


async def request_member(
    settings: ClusterSettings, host_credentials: HostCredentials, membership: Membership, peer: PeerHost
) -> Admission:
    """Send `peer` one request to replace the etcd member of `membership`. Raises RequestError."""
    try:
        response = await join(host_credentials, peer.api, join_request(settings, replaces=membership))
    except NotFound as error:
        return Admission(removed=str(error))
    if response.accepted:
        return Admission(membership=membership_from_join(settings, response, membership.peers))
    return Admission(waiting=response.reason)


def membership_from_join(
    settings: ClusterSettings, response: JoinResponse, peers: tuple[PeerHost, ...]
) -> Membership:
    """Build the membership from an accepted JoinCluster response."""
    return Membership(
        phase="joining",
        host=settings.host,
        peer_url=settings.peer_url,
        cluster_uuid=response.cluster_uuid,
        cluster_name=response.cluster_name,
        initial_cluster=response.initial_cluster,
        member_id=int(response.member_id, 16),
        peers=peers,
        epoch=response.epoch,
    )


async def exchange_epoch(
    settings: ClusterSettings, host_credentials: HostCredentials, membership: Membership, peer: PeerHost
) -> HostEpoch | None:
    """Send this host's recovery epoch to `peer`.

    Returns:
        The peer's epoch, or None if the peer is unreachable or not in this cluster.
    """
    request = recovery_pb2.ExchangeEpochRequest(sender=epoch_message(settings, membership))
    try:
        async with host_credentials.channel(peer.api) as channel:
            stub: recovery_pb2_grpc.RecoveryServiceAsyncStub = recovery_pb2_grpc.RecoveryServiceStub(channel)
            return parse_epoch((await stub.ExchangeEpoch(request, timeout=EPOCH_SECONDS)).sender)
    except (grpc.aio.AioRpcError, RequestError):
        return None


def epoch_message(settings: ClusterSettings, membership: Membership) -> recovery_pb2.HostEpoch:
    """Build the message that announces this host's epoch in an ExchangeEpoch request or response."""
    return recovery_pb2.HostEpoch(
        cluster_uuid=membership.cluster_uuid,
        epoch=membership.announced_epoch,
        host=settings.host,
        api=settings.api_endpoint,
        client_url=settings.client_url,
    )


def parse_epoch(message: recovery_pb2.HostEpoch) -> HostEpoch:
    return HostEpoch(
        message.cluster_uuid, message.epoch, PeerHost(message.host, message.api, message.client_url)
    )


async def members_of(host_credentials: HostCredentials, target: str) -> cluster_pb2.GetMembersResponse:
    """Call GetMembers on `target`. Raises RequestError."""
    request = cluster_pb2.GetMembersRequest()
    return await _call(host_credentials, target, lambda stub: stub.GetMembers(request, timeout=CALL_SECONDS))


async def cluster_of(host_credentials: HostCredentials, target: str) -> cluster_pb2.GetClusterResponse:
    """Call GetCluster on `target`. Raises RequestError."""
    request = cluster_pb2.GetClusterRequest()
    return await _call(host_credentials, target, lambda stub: stub.GetCluster(request, timeout=CALL_SECONDS))


async def check_peer(
    host_credentials: HostCredentials, target: str, request: cluster_pb2.CheckPeerRequest
) -> cluster_pb2.CheckPeerResponse:
    """Call CheckPeer on `target`. Raises RequestError."""
    async with host_credentials.channel(target) as channel:
        stub: cluster_pb2_grpc.OperatorServiceAsyncStub = cluster_pb2_grpc.OperatorServiceStub(channel)
        with _request_errors(target):
            return await stub.CheckPeer(request, timeout=CALL_SECONDS)


async def is_up(
    host_credentials: HostCredentials, target: str, seconds: float = HEALTH_CHECK_SECONDS
) -> bool:
    """Return True if `target` passes a gRPC health check."""
    from grpc_health.v1 import health_pb2, health_pb2_grpc  # noqa: PLC0415  # The package is an extra.

    request = health_pb2.HealthCheckRequest()
    try:
        async with host_credentials.channel(target) as channel:
            response = await health_pb2_grpc.HealthStub(channel).Check(request, timeout=seconds)
    except (RequestError, grpc.aio.AioRpcError):
        return False
    return bool(response.status == health_pb2.HealthCheckResponse.SERVING)


@contextmanager
def _request_errors(target: str) -> Iterator[None]:
    """Convert the error of a gRPC call on `target` to a RequestError."""
    try:
        yield
    except grpc.aio.AioRpcError as error:
        details = error.details() or error.code().name
        if error.code() in _ERRORS:
            raise _ERRORS[error.code()](details) from None
        raise Unavailable(f"{target} is unavailable ({details})") from None


async def _call(
    host_credentials: HostCredentials,
    target: str,
    call: Callable[[cluster_pb2_grpc.ClusterServiceAsyncStub], Awaitable[T]],
) -> T:
    async with host_credentials.channel(target, any_host=True) as channel:
        stub: cluster_pb2_grpc.ClusterServiceAsyncStub = cluster_pb2_grpc.ClusterServiceStub(channel)
        with _request_errors(target):
            return await call(stub)
