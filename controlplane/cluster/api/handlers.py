"""gRPC handlers for ClusterService, OperatorService and PkiService. The RPCs are documented in `protos/`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import grpc

from akv.v1 import cluster_pb2, cluster_pb2_grpc, pki_pb2, pki_pb2_grpc
from controlplane.base.logging import get_logger
from controlplane.base.request_errors import HOST_METADATA, PermissionDenied, RequestError
from controlplane.cluster.api.queries import WAIT_LIMIT_SECONDS, ClusterQueries
from controlplane.cluster.cards.admin import CardsAdmin
from controlplane.cluster.cards.usage import CardUsageReader
from controlplane.cluster.doctor.peer_checks import check_peer
from controlplane.cluster.doctor.runner import HostDoctor
from controlplane.cluster.membership.admin import HostsAdmin
from controlplane.cluster.membership.bootstrap import ClusterJoiner
from controlplane.cluster.security.issuer import Issuer
from controlplane.security import pki
from controlplane.security.tls import NoPeerError, peer_certificate_pem, peer_identity

# Error messages may quote the request, and gRPC limits the size of trailers.
_MAX_ERROR_LENGTH = 2000

READ_SECONDS = 5.0
JOIN_SECONDS = 5.0
CHANGE_SECONDS = 300.0

T = TypeVar("T")

CLUSTER_SERVICE = "akv.v1.ClusterService"
OPERATOR_SERVICE = "akv.v1.OperatorService"
CHECK_SECONDS = 60.0

PKI_SECONDS = 10.0
PKI_SERVICE = "akv.v1.PkiService"

log = get_logger("operator-api")


class RpcRunner:
    """Applies a deadline to RPC handlers and maps their errors to gRPC status codes."""

    def __init__(self, host: str) -> None:
        self._host = host

    async def run(self, context: Any, seconds: float, operation: Callable[[float], Awaitable[T]]) -> T:
        """Run one handler. A RequestError or a timeout aborts the RPC, naming this host in the metadata.

        Args:
            context: The gRPC servicer context.
            seconds: Server-side deadline. The caller's deadline applies if it is shorter.
            operation: Called with the effective deadline in seconds.
        """
        remaining = context.time_remaining()
        limit = seconds if remaining is None else min(seconds, remaining)
        try:
            async with asyncio.timeout(limit):
                return await operation(limit)
        except RequestError as error:
            code, message = error.code, str(error)
        except TimeoutError:
            code, message = grpc.StatusCode.DEADLINE_EXCEEDED, f"timed out after {limit:.1f} s; try again"
        await context.abort(code, _truncate(message), ((HOST_METADATA, self._host),))
        raise AssertionError("abort always raises")


def _truncate(message: str) -> str:
    if len(message) <= _MAX_ERROR_LENGTH:
        return message
    half = _MAX_ERROR_LENGTH // 2
    return f"{message[:half]} … {message[-half:]}"


class ClusterServicer(cluster_pb2_grpc.ClusterServiceServicer):
    """Handlers for cluster membership and status.

    Pass `issuer` if hosts join without enrolling, as the pods of a StatefulSet do. JoinCluster then registers
    the joining host's certificate and grants the host access to etcd.
    """

    def __init__(
        self,
        host: str,
        queries: ClusterQueries,
        joiner: ClusterJoiner,
        hosts: HostsAdmin,
        issuer: Issuer | None = None,
    ) -> None:
        self._issuer = issuer
        self._run = RpcRunner(host).run
        self._queries = queries
        self._joiner = joiner
        self._hosts = hosts

    def register(self, server: grpc.aio.Server) -> str:
        """Add the service to `server` and return its full name."""
        cluster_pb2_grpc.add_ClusterServiceServicer_to_server(self, server)
        return CLUSTER_SERVICE

    async def GetMembers(self, request: Any, context: Any) -> cluster_pb2.GetMembersResponse:
        return await self._run(context, READ_SECONDS, lambda _: self._queries.get_members(request))

    async def GetCluster(self, request: Any, context: Any) -> cluster_pb2.GetClusterResponse:
        return await self._run(context, READ_SECONDS, lambda _: self._queries.get_cluster())

    async def CreateCluster(self, request: Any, context: Any) -> cluster_pb2.CreateClusterResponse:
        return await self._run(
            context,
            CHANGE_SECONDS,
            lambda remaining: self._joiner.create_cluster(request.name, remaining),
        )

    async def AddNode(self, request: Any, context: Any) -> cluster_pb2.AddNodeResponse:
        return await self._run(
            context,
            CHANGE_SECONDS,
            lambda remaining: self._joiner.add_node(request.via_host, request.token, remaining),
        )

    async def JoinCluster(self, request: Any, context: Any) -> cluster_pb2.JoinClusterResponse:
        async def join(_: float) -> cluster_pb2.JoinClusterResponse:
            response = await self._hosts.join_cluster(request)
            if response.accepted and self._issuer is not None:
                await self._issuer.register_host(peer_certificate_pem(context))
            return response

        return await self._run(context, JOIN_SECONDS, join)

    async def RemoveNode(self, request: Any, context: Any) -> cluster_pb2.RemoveNodeResponse:
        return await self._run(
            context,
            CHANGE_SECONDS,
            lambda remaining: self._hosts.remove_node(
                request.host, request.forget_cards, remaining, request.revoke
            ),
        )


class OperatorServicer(cluster_pb2_grpc.OperatorServiceServicer):
    """Handlers for cards, the slot plan, events and diagnostics."""

    def __init__(
        self,
        host: str,
        cards: CardsAdmin,
        queries: ClusterQueries,
        doctor: HostDoctor,
        usage: CardUsageReader,
    ) -> None:
        self._host = host
        self._run = RpcRunner(host).run
        self._cards = cards
        self._queries = queries
        self._doctor = doctor
        self._usage = usage

    def register(self, server: grpc.aio.Server) -> str:
        """Add the service to `server` and return its full name."""
        cluster_pb2_grpc.add_OperatorServiceServicer_to_server(self, server)
        return OPERATOR_SERVICE

    async def ListCards(self, request: Any, context: Any) -> cluster_pb2.ListCardsResponse:
        return await self._run(context, READ_SECONDS, lambda _: self._cards.list_cards())

    async def ForgetCard(self, request: Any, context: Any) -> cluster_pb2.ForgetCardResponse:
        log.info("forget_card requested", serial=request.xdp_serial, peer=context.peer())
        return await self._run(
            context,
            READ_SECONDS,
            lambda _: self._cards.forget_card(request.xdp_serial, request.even_if_listed),
        )

    async def SetCardLimit(self, request: Any, context: Any) -> cluster_pb2.SetCardLimitResponse:
        return await self._run(
            context, READ_SECONDS, lambda _: self._cards.set_card_limit(request.card_limit)
        )

    async def ShowPlan(self, request: Any, context: Any) -> cluster_pb2.ShowPlanResponse:
        return await self._run(context, READ_SECONDS, lambda _: self._cards.plan(request.num_dbs))

    async def ListEvents(self, request: Any, context: Any) -> cluster_pb2.ListEventsResponse:
        return await self._run(
            context, WAIT_LIMIT_SECONDS + READ_SECONDS, lambda _: self._queries.list_events(request)
        )

    async def ListAlarms(self, request: Any, context: Any) -> cluster_pb2.ListAlarmsResponse:
        return await self._run(context, CHECK_SECONDS, lambda _: self._queries.list_alarms())

    async def CheckHost(self, request: Any, context: Any) -> cluster_pb2.CheckHostResponse:
        return await self._run(
            context, CHECK_SECONDS, lambda _: self._doctor.check(request.via_host, request.token)
        )

    async def GetCardUsage(self, request: Any, context: Any) -> cluster_pb2.GetCardUsageResponse:
        return await self._run(context, READ_SECONDS, lambda _: self._usage.read())

    async def CheckPeer(self, request: Any, context: Any) -> cluster_pb2.CheckPeerResponse:
        return await self._run(context, READ_SECONDS, lambda _: check_peer(self._host, request))


class PkiServicer(pki_pb2_grpc.PkiServiceServicer):
    """Handlers for certificates and join tokens."""

    def __init__(self, host: str, issuer: Issuer) -> None:
        self._run = RpcRunner(host).run
        self._issuer = issuer

    def register(self, server: grpc.aio.Server) -> str:
        """Add the service to `server` and return its full name."""
        pki_pb2_grpc.add_PkiServiceServicer_to_server(self, server)
        return PKI_SERVICE

    async def IssueCertificate(self, request: Any, context: Any) -> pki_pb2.IssueCertificateResponse:
        return await self._run(
            context,
            PKI_SECONDS,
            lambda _: self._issuer.issue(request.role, request.name, request.request_pem, request.days),
        )

    async def RenewCertificate(self, request: Any, context: Any) -> pki_pb2.RenewCertificateResponse:
        async def operation(_: float) -> pki_pb2.RenewCertificateResponse:
            try:
                identity = peer_identity(context)
                current = pki.load_certificate(peer_certificate_pem(context))
            except NoPeerError as error:
                raise PermissionDenied(str(error)) from error
            return await self._issuer.renew(identity, request.request_pem, pki.lifetime(current))

        return await self._run(context, PKI_SECONDS, operation)

    async def RevokeName(self, request: Any, context: Any) -> pki_pb2.RevokeNameResponse:
        return await self._run(context, PKI_SECONDS, lambda _: self._issuer.revoke(request.name))

    async def CreateToken(self, request: Any, context: Any) -> pki_pb2.CreateTokenResponse:
        return await self._run(context, PKI_SECONDS, lambda _: self._issuer.create_token(request.ttl_seconds))

    async def GetPki(self, request: Any, context: Any) -> pki_pb2.GetPkiResponse:
        return await self._run(context, PKI_SECONDS, lambda _: self._issuer.overview())
