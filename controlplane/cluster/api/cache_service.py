"""CacheService: namespace clears and card drains. The RPCs are documented in `protos/akv/v1/cache.proto`."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any, TypeVar

import grpc
from akv.v1 import cache_pb2 as pb
from akv.v1 import cache_pb2_grpc

from controlplane.base.namespaces import check_namespace_name
from controlplane.base.request_errors import InvalidRequest, NotFound, RequestError, Unavailable
from controlplane.base.security.tls import caller_name
from controlplane.cluster.api.gateway_reports import GatewayReports
from controlplane.cluster.api.handlers import READ_SECONDS, RpcRunner
from controlplane.cluster.cards.admin import writable_serials
from controlplane.cluster.etcd.connection import EtcdConnection, require_cluster
from controlplane.cluster.events import EventSink
from controlplane.cluster.membership.local import LocalMember
from controlplane.model.cards import ClusterSnapshot, RegistryEntry
from controlplane.model.namespaces import MAX_CLEARED_NAMESPACES
from controlplane.store import cache_records
from controlplane.store.codec import RecordError
from controlplane.store.errors import StoreError

T = TypeVar("T")


class CacheServicer(cache_pb2_grpc.CacheServiceServicer):
    """Records the operator's intent in etcd, and sums up what the gateways report about it."""

    def __init__(
        self,
        host: str,
        local: LocalMember,
        connection: EtcdConnection,
        events: EventSink,
        reports: GatewayReports,
    ) -> None:
        self._runner = RpcRunner(host)
        self._local = local
        self._connection = connection
        self._events = events
        self._reports = reports

    def register(self, server: grpc.aio.Server) -> str:
        """Add the service to `server` and return its full name."""
        cache_pb2_grpc.add_CacheServiceServicer_to_server(self, server)
        return "akv.v1.CacheService"

    async def ListNamespaces(self, request: Any, context: Any) -> pb.ListNamespacesResponse:
        return await self._run(context, self._list_namespaces)

    async def ClearNamespace(self, request: Any, context: Any) -> pb.ClearNamespaceResponse:
        return await self._run(context, partial(self._clear_namespace, request.name))

    async def DrainCard(self, request: Any, context: Any) -> pb.DrainCardResponse:
        return await self._run(context, partial(self._drain_card, request.xdp_serial, not request.undo))

    async def GetDrain(self, request: Any, context: Any) -> pb.GetDrainResponse:
        return await self._run(context, partial(self._get_drain, request.xdp_serial))

    async def ReportGateway(self, request: Any, context: Any) -> pb.ReportGatewayResponse:
        async def operation(_: float) -> pb.ReportGatewayResponse:
            require_cluster(self._local.membership)
            # Clears come first because they need no leader. One that is refused must not hide the gateway.
            try:
                if request.clears:
                    await self._with_snapshot(partial(self._record_clears, request.clears))
            except RequestError:
                await self._reports.submit(caller_name(context), request)
                raise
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
            return pb.SummarizeReportsResponse(summary=self._reports.local_summary())

        return await self._runner.run(context, READ_SECONDS, operation)

    async def _run(self, context: Any, handler: Callable[[ClusterSnapshot], Awaitable[T]]) -> T:
        return await self._runner.run(context, READ_SECONDS, lambda _: self._with_snapshot(handler))

    async def _with_snapshot(self, handler: Callable[[ClusterSnapshot], Awaitable[T]]) -> T:
        membership = require_cluster(self._local.membership)
        try:
            return await handler(await self._connection.snapshot(membership))
        except RecordError as error:
            raise InvalidRequest(str(error)) from error
        except StoreError as error:
            raise Unavailable(f"etcd: {error}; check get_members and try again") from error

    async def _list_namespaces(self, snapshot: ClusterSnapshot) -> pb.ListNamespacesResponse:
        reports = await self._reports.summary()
        generations = dict.fromkeys(reports.namespaces, 0) | snapshot.generations
        return pb.ListNamespacesResponse(
            namespaces=[_namespace(name, generations[name], reports) for name in sorted(generations)],
            gateways_unknown=not reports.complete,
        )

    async def _clear_namespace(self, name: str, snapshot: ClusterSnapshot) -> pb.ClearNamespaceResponse:
        _check_clearable([name], snapshot)
        reports = await self._reports.summary()
        client, now = self._connection.request_client, time.time_ns() // 1000
        generation = await cache_records.advance_generation(client, name, lambda old: max(old + 1, now))
        self._events.record("namespace", name, f"was cleared by an administrator (generation {generation})")
        return pb.ClearNamespaceResponse(namespace=_namespace(name, generation, reports))

    async def _drain_card(
        self, serial: str, draining: bool, snapshot: ClusterSnapshot
    ) -> pb.DrainCardResponse:
        entry = _registered(serial, snapshot)
        if entry.draining == draining:
            return pb.DrainCardResponse(changed=False)
        if draining and not writable_serials(snapshot) - {serial}:
            raise RequestError(
                f"no other card can take the data of {serial}: add a card, or undo another card's drain"
            )
        await cache_records.set_draining(self._connection.request_client, entry, draining, snapshot.revision)
        self._events.record("card", serial, "is draining" if draining else "takes new data again")
        return pb.DrainCardResponse(changed=True)

    async def _get_drain(self, serial: str, snapshot: ClusterSnapshot) -> pb.GetDrainResponse:
        response = pb.GetDrainResponse(xdp_serial=serial, draining=_registered(serial, snapshot).draining)
        reports = await self._reports.summary()
        if reports.complete:
            drain = reports.drains[serial]
            response.gateways = drain.gateways
            response.gateways_behind = reports.gateways_with_clients - drain.gateways_with_clients
            response.progress.CopyFrom(drain.progress)
        return response

    async def _record_clears(self, clears: Mapping[str, int], snapshot: ClusterSnapshot) -> None:
        generations = snapshot.generations
        # A gateway repeats its clears until a report succeeds.
        pending = {name for name in clears if clears[name] > generations.get(name, 0)}
        # Known namespaces go first, so that a new one over the limit does not hold back their clears.
        for names in (pending & generations.keys(), pending - generations.keys()):
            _check_clearable(names, snapshot)
            for name in sorted(names):
                await cache_records.advance_generation(
                    self._connection.client, name, partial(max, clears[name])
                )
                self._events.record("namespace", name, "was cleared by a client")


def _namespace(name: str, generation: int, reports: pb.ReportSummary) -> pb.CacheNamespace:
    namespace = pb.CacheNamespace(name=name, generation=generation)
    if reports.complete:
        gateways = reports.namespaces[name].gateways
        namespace.gateways = sum(gateways.values())
        namespace.gateways_behind = sum(count for used, count in gateways.items() if used < generation)
    return namespace


def _check_clearable(names: Iterable[str], snapshot: ClusterSnapshot) -> None:
    try:
        new = set(map(check_namespace_name, names)) - snapshot.generations.keys()
    except ValueError as error:
        raise InvalidRequest(f"the name {error}") from None
    if new and len(new) + len(snapshot.namespaces) > MAX_CLEARED_NAMESPACES:
        raise RequestError(
            f"a cluster remembers the clears of at most {MAX_CLEARED_NAMESPACES} namespaces; "
            "give the engines a new namespace instead"
        )


def _registered(serial: str, snapshot: ClusterSnapshot) -> RegistryEntry:
    entries = {entry.serial: entry for entry in snapshot.registry}
    if serial not in entries:
        raise NotFound(f"there is no card {serial[:40]!r}; the cards are {', '.join(entries) or 'none'}")
    return entries[serial]
