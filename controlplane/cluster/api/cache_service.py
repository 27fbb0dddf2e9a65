"""CacheService: namespace clears, card drains and traffic. See `protos/akv/v1/cache.proto` for the RPCs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

import grpc

from akv.v1 import cache_pb2 as pb
from akv.v1 import cache_pb2_grpc
from controlplane.base.request_errors import NotFound, RequestError, Unavailable
from controlplane.cluster.api.gateway_reports import GatewayReports
from controlplane.cluster.api.handlers import READ_SECONDS, RpcRunner
from controlplane.cluster.api.host_drains import HostDrains
from controlplane.cluster.api.namespaces import NamespaceAdmin
from controlplane.cluster.cards.admin import writable_serials
from controlplane.cluster.etcd.connection import EtcdConnection, require_cluster
from controlplane.cluster.events import EventSink
from controlplane.cluster.membership.local import LocalMember
from controlplane.etcd import cache_records
from controlplane.etcd.errors import StoreError, StoreUnavailable
from controlplane.model.cards import ClusterSnapshot, RegistryEntry
from controlplane.security.tls import caller_name

T = TypeVar("T")


class CacheServicer(cache_pb2_grpc.CacheServiceServicer):
    """Records clears and drains in etcd, and summarizes their progress from the gateways' reports."""

    def __init__(
        self,
        host: str,
        local: LocalMember,
        connection: EtcdConnection,
        events: EventSink,
        reports: GatewayReports,
        namespaces: NamespaceAdmin,
        host_drains: HostDrains,
    ) -> None:
        self._runner = RpcRunner(host)
        self._local = local
        self._connection = connection
        self._events = events
        self._reports = reports
        self._namespaces = namespaces
        self._host_drains = host_drains

    def register(self, server: grpc.aio.Server) -> str:
        """Add the service to `server` and return its full name."""
        cache_pb2_grpc.add_CacheServiceServicer_to_server(self, server)
        return "akv.v1.CacheService"

    async def ListNamespaces(self, request: Any, context: Any) -> pb.ListNamespacesResponse:
        return await self._run(context, self._namespaces.list_all)

    async def ClearNamespace(self, request: Any, context: Any) -> pb.ClearNamespaceResponse:
        return await self._run(context, partial(self._namespaces.clear, request.name))

    async def PruneNamespaces(self, request: Any, context: Any) -> pb.PruneNamespacesResponse:
        return await self._run(context, self._namespaces.prune)

    async def RecordClears(self, request: Any, context: Any) -> pb.RecordClearsResponse:
        certificate = caller_name(context)
        return await self._run(context, partial(self._namespaces.record_clears, certificate, request.clears))

    async def DrainCard(self, request: Any, context: Any) -> pb.DrainCardResponse:
        return await self._run(context, partial(self._drain_card, request.xdp_serial, not request.undo))

    async def GetDrain(self, request: Any, context: Any) -> pb.GetDrainResponse:
        return await self._run(context, partial(self._get_drain, request.xdp_serial))

    async def DrainHost(self, request: Any, context: Any) -> pb.DrainHostResponse:
        return await self._run(context, partial(self._host_drains.drain, request))

    async def GetHostDrain(self, request: Any, context: Any) -> pb.GetHostDrainResponse:
        return await self._run(context, partial(self._host_drains.status, request.host))

    async def GetTraffic(self, request: Any, context: Any) -> pb.GetTrafficResponse:
        async def operation(_: float) -> pb.GetTrafficResponse:
            require_cluster(self._local.membership)
            return await self._reports.traffic(forwarded=request.forwarded)

        return await self._runner.run(context, READ_SECONDS, operation)

    async def ReportGateway(self, request: Any, context: Any) -> pb.ReportGatewayResponse:
        async def operation(_: float) -> pb.ReportGatewayResponse:
            require_cluster(self._local.membership)
            await self._reports.submit(caller_name(context), request)
            return pb.ReportGatewayResponse()

        return await self._runner.run(context, READ_SECONDS, operation)

    async def ForwardReport(self, request: Any, context: Any) -> pb.ForwardReportResponse:
        async def operation(_: float) -> pb.ForwardReportResponse:
            self._reports.store(request.certificate, request.report)
            return pb.ForwardReportResponse()

        return await self._runner.run(context, READ_SECONDS, operation)

    async def SummarizeReports(self, request: Any, context: Any) -> pb.SummarizeReportsResponse:
        async def operation(_: float) -> pb.SummarizeReportsResponse:
            return pb.SummarizeReportsResponse(summary=self._reports.local_summary(request.cards_only))

        return await self._runner.run(context, READ_SECONDS, operation)

    async def _run(self, context: Any, handler: Callable[[], Awaitable[T]]) -> T:
        async def operation(_: float) -> T:
            try:
                return await handler()
            except StoreError as error:
                raise Unavailable(f"etcd: {error}; check get_members and try again") from error

        return await self._runner.run(context, READ_SECONDS, operation)

    async def _snapshot(self) -> ClusterSnapshot:
        return await self._connection.snapshot(require_cluster(self._local.membership))

    async def _drain_card(self, serial: str, draining: bool) -> pb.DrainCardResponse:
        snapshot = await self._snapshot()
        entry = _registered(serial, snapshot)
        # Clearing `planned_stop` turns a planned drain into a manual drain, which does not expire.
        wanted = replace(entry, draining=draining, planned_stop=None)
        if entry == wanted:
            return pb.DrainCardResponse(changed=False)
        if draining and not writable_serials(snapshot) - {serial}:
            raise RequestError(
                f"no other card can take the data of {serial}: add a card, or undo another card's drain"
            )
        if not await cache_records.write_drains(self._connection.request_client, [wanted], snapshot.revision):
            raise StoreUnavailable("the card registry changed at the same time")
        self._events.record("card", serial, "is draining" if draining else "takes new data again")
        return pb.DrainCardResponse(changed=True)

    async def _get_drain(self, serial: str) -> pb.GetDrainResponse:
        snapshot = await self._snapshot()
        response = pb.GetDrainResponse(xdp_serial=serial, draining=_registered(serial, snapshot).draining)
        reports = await self._reports.summary()
        if reports.complete:
            drain = reports.drains[serial]
            response.gateways = drain.gateways
            response.gateways_behind = reports.gateways_with_clients - drain.gateways_with_clients
            response.progress.CopyFrom(drain.progress)
        return response


def _registered(serial: str, snapshot: ClusterSnapshot) -> RegistryEntry:
    entries = {entry.serial: entry for entry in snapshot.registry}
    if serial not in entries:
        raise NotFound(f"there is no card {serial[:40]!r}; the cards are {', '.join(entries) or 'none'}")
    return entries[serial]
