"""CacheService: namespace clears, card drains and traffic. See `protos/akv/v1/cache.proto` for the RPCs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from akv.v1 import cache_pb2 as pb
from controlplane.base.request_errors import NotFound, RequestError, Unavailable
from controlplane.base.rpc import Call, Method, Service
from controlplane.cluster.api.gateway_reports import GatewayReports
from controlplane.cluster.api.handlers import READ_SECONDS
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


class CacheServicer:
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
        self._host = host
        self._local = local
        self._connection = connection
        self._events = events
        self._reports = reports
        self._namespaces = namespaces
        self._host_drains = host_drains

    def service(self) -> Service:
        etcd_handlers: dict[str, Callable[[Call], Awaitable[object]]] = {
            "ListNamespaces": lambda _: self._namespaces.list_all(),
            "PruneNamespaces": lambda _: self._namespaces.prune(),
            "RecordClears": lambda call: self._namespaces.record_clears(
                caller_name(call.context), call.request.clears
            ),
            "DrainCard": lambda call: self._drain_card(call.request.xdp_serial, not call.request.undo),
            "GetDrain": lambda call: self._get_drain(call.request.xdp_serial),
            "DrainHost": lambda call: self._host_drains.drain(call.request),
            "GetHostDrain": lambda call: self._host_drains.status(call.request.host),
        }
        methods = {
            **{
                name: Method(READ_SECONDS, partial(_using_etcd, handle))
                for name, handle in etcd_handlers.items()
            },
            # The check of the name may wait for a dead card, after the clear has been recorded.
            "ClearNamespace": Method(2 * READ_SECONDS, partial(_using_etcd, self._clear_namespace)),
            "GetTraffic": Method(READ_SECONDS, self._get_traffic),
            "ReportGateway": Method(READ_SECONDS, self._report_gateway),
            "ReportTenants": Method(READ_SECONDS, self._report_tenants),
            "ForwardReport": Method(READ_SECONDS, self._forward_report),
            "SummarizeReports": Method(READ_SECONDS, self._summarize_reports),
        }
        return Service(pb.DESCRIPTOR.services_by_name["CacheService"], self._host, methods)

    async def _clear_namespace(self, call: Call) -> pb.ClearNamespaceResponse:
        return await self._namespaces.clear(call.request.name)

    async def _get_traffic(self, call: Call) -> pb.GetTrafficResponse:
        require_cluster(self._local.membership)
        return await self._reports.traffic(
            forwarded=call.request.forwarded, with_tenants=call.request.with_tenants
        )

    async def _report_gateway(self, call: Call) -> pb.ReportGatewayResponse:
        require_cluster(self._local.membership)
        await self._reports.submit(caller_name(call.context), call.request)
        return pb.ReportGatewayResponse()

    async def _report_tenants(self, call: Call) -> pb.ReportTenantsResponse:
        require_cluster(self._local.membership)
        await self._reports.submit(caller_name(call.context), call.request)
        return pb.ReportTenantsResponse()

    async def _forward_report(self, call: Call) -> pb.ForwardReportResponse:
        request = call.request
        report = request.tenants if request.HasField("tenants") else request.report
        self._reports.store(request.certificate, report)
        return pb.ForwardReportResponse()

    async def _summarize_reports(self, call: Call) -> pb.SummarizeReportsResponse:
        summary = self._reports.local_summary(call.request.cards_only, with_tenants=call.request.with_tenants)
        return pb.SummarizeReportsResponse(summary=summary)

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


async def _using_etcd(handle: Callable[[Call], Awaitable[object]], call: Call) -> object:
    try:
        return await handle(call)
    except StoreError as error:
        raise Unavailable(f"etcd: {error}; check get_members and try again") from error


def _registered(serial: str, snapshot: ClusterSnapshot) -> RegistryEntry:
    entries = {entry.serial: entry for entry in snapshot.registry}
    if serial not in entries:
        raise NotFound(f"there is no card {serial[:40]!r}; the cards are {', '.join(entries) or 'none'}")
    return entries[serial]
