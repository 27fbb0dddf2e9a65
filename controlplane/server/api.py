"""The subset of the cluster API that applies to one server. Other calls return UNIMPLEMENTED."""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict
from operator import methodcaller
from typing import Any

import grpc
from google.protobuf.message import Message

from akv.v1 import cache_pb2
from akv.v1 import cluster_pb2 as pb
from akv.v1.dataplane_pb2 import CardStatus
from controlplane.base.request_errors import HOST_METADATA, RequestError, Unavailable
from controlplane.base.unix_sockets import unix_target
from controlplane.model.cards import Health
from controlplane.model.nvme import MAX_CARD_LIMIT
from controlplane.server.card import address_text
from controlplane.server.components import Server
from controlplane.server.gateway import Gateway
from controlplane.server.health.alarms import list_alarms
from controlplane.server.health.checks import check_server
from controlplane.server.health.observer import observe
from controlplane.server.health.peers import peer_state
from controlplane.server.health.snapshot import Snapshot
from controlplane.server.namespaces import clear_namespace, list_namespaces

_MAX_CALLS = 32
_REPORT_SECONDS = 1.0


class _Handlers:
    def __init__(self, server: Server, gateway: Gateway) -> None:
        self._server = server
        self._gateway = gateway
        self._host = socket.gethostname()

    async def get_traffic(self, _request: Message, _context: Any) -> cache_pb2.GetTrafficResponse:
        with suppress(TimeoutError):  # After a timeout, the response has the previous report and its age.
            await asyncio.wait_for(self._gateway.report(), _REPORT_SECONDS)
        traffic = self._gateway.reports.traffic(time.monotonic())
        if self._server.discovery:
            traffic.from_peers.CopyFrom(self._server.peer_reads.summary(traffic.cluster.total.read_bytes))
        return traffic

    async def list_namespaces(self, _request: Message, _context: Any) -> cache_pb2.ListNamespacesResponse:
        namespaces = await list_namespaces(self._gateway, self._server.discovery)
        return cache_pb2.ListNamespacesResponse(namespaces=namespaces.values())

    async def clear_namespace(
        self, request: cache_pb2.ClearNamespaceRequest, _context: Any
    ) -> cache_pb2.ClearNamespaceResponse:
        if self._server.options.has_later_files:
            raise Unavailable(
                "nothing was cleared, because a later release wrote this server's files; run it"
            )
        namespace = await clear_namespace(self._gateway, self._server.discovery, request.name)
        return cache_pb2.ClearNamespaceResponse(namespace=namespace)

    async def get_card_usage(self, _request: Message, _context: Any) -> pb.GetCardUsageResponse:
        own, status = await asyncio.gather(self._server.usage(), self._gateway.status())
        response = pb.GetCardUsageResponse(cards=own)
        for card in self._remote(status.cards if status else ()):
            response.cards.add(
                xdp_serial=card.serial,
                capacity_bytes=card.metrics.get("capacity_bytes"),
                used_bytes=card.metrics.get("used_bytes"),
                error="" if card.active else "the gateway cannot use the card",
            )
        return response

    async def list_alarms(self, _request: Message, _context: Any) -> pb.ListAlarmsResponse:
        alarms = list_alarms(await observe(self._server))
        response = pb.ListAlarmsResponse(age_seconds=0)
        for alarm in alarms:
            response.alarms.add(**asdict(alarm))
        return response

    async def check_host(self, request: pb.CheckHostRequest, context: Any) -> pb.CheckHostResponse:
        if request.via_host:
            await context.abort(grpc.StatusCode.UNIMPLEMENTED, "only a cluster host can probe other hosts")
        findings = check_server(self._server, self._gateway, await observe(self._server))
        checks = [pb.HostCheck(**asdict(finding)) for finding in findings]
        return pb.CheckHostResponse(host=self._host, checks=checks)

    async def list_cards(self, _request: Message, _context: Any) -> pb.ListCardsResponse:
        plan = self._gateway.plan
        slots = {card.serial: card.slot for card in plan.cards}
        snapshot = await observe(self._server)
        states = {state.serial: state for state in snapshot.cards}
        response = pb.ListCardsResponse(
            cluster_name=self._host,
            fingerprint=plan.fingerprint,
            card_limit=MAX_CARD_LIMIT,
            peers=_peers(snapshot),
        )
        for number, card in enumerate(self._server.cards, start=1):
            state = states[card.serial]
            warnings = [f"{drive.name}: {drive.text}" for drive in state.drives if drive.warning]
            entry = response.cards.add(
                xdp_serial=card.serial, nqn=card.spec.nqn, join_seq=number, slot=slots.get(card.serial, -1)
            )
            entry.places.add(
                host=self._host,
                device=", ".join(drive.name for drive in state.drives),
                drives={drive.name: drive.state for drive in state.drives},
                addresses=map(address_text, card.addresses),
                state="running" if card.running else "stopped",
                health_xdp=Health.SICK if state.problem else Health.HEALTHY,
                reason=state.problem or "; ".join(warnings),
                check="checked",
                in_use=True,
            )
        for remote in self._remote(snapshot.connections):
            response.cards.add(xdp_serial=remote.serial, slot=remote.slot).places.add(
                addresses=[path.address for path in remote.paths],
                health_xdp=Health.HEALTHY if remote.active else Health.SICK,
                reason=remote.fault,
                check="checked",
                in_use=True,
            )
        return response

    def _remote(self, cards: Iterable[CardStatus]) -> list[CardStatus]:
        """Return the gateway's cards that run on other hosts."""
        own = {card.serial for card in self._server.cards}
        return [card for card in cards if card.serial not in own]


def _peers(snapshot: Snapshot) -> Iterator[pb.ServerPeer]:
    if snapshot.sharing is None:
        return
    for peer in snapshot.sharing.peers:
        yield pb.ServerPeer(
            address=peer.address,
            host=peer.answer.host if peer.answer else snapshot.sharing.names.get(peer.address, ""),
            state=peer_state(peer, snapshot.connections),
            serials=[card.serial for card in peer.cards],
        )


@asynccontextmanager
async def serve_api(server: Server, gateway: Gateway) -> AsyncIterator[None]:
    """Serve the API on the server's Unix socket while the context is active.

    The server's group may open the socket, because its members can already clear any namespace as gateway
    clients. With namespace secrets a client needs the secret to clear a namespace, so the socket is then
    restricted to the server's user and root.
    """
    handlers = _Handlers(server, gateway)
    cache = {"GetTraffic": _unary(handlers.get_traffic, cache_pb2.GetTrafficRequest)}
    if server.mode.is_self_contained:
        cache["ClearNamespace"] = _unary(handlers.clear_namespace, cache_pb2.ClearNamespaceRequest)
        cache["ListNamespaces"] = _unary(handlers.list_namespaces, cache_pb2.ListNamespacesRequest)
    operator = {
        "CheckHost": _unary(handlers.check_host, pb.CheckHostRequest),
        "GetCardUsage": _unary(handlers.get_card_usage, pb.GetCardUsageRequest),
        "ListAlarms": _unary(handlers.list_alarms, pb.ListAlarmsRequest),
        "ListCards": _unary(handlers.list_cards, pb.ListCardsRequest),
    }
    # Use generic handlers, because the generated servicers log a traceback for each unimplemented call.
    services = [
        grpc.method_handlers_generic_handler("akv.v1.CacheService", cache),
        grpc.method_handlers_generic_handler("akv.v1.OperatorService", operator),
    ]
    api = grpc.aio.server(handlers=services, maximum_concurrent_rpcs=_MAX_CALLS)
    path = server.paths.api_socket
    api.add_secure_port(unix_target(str(path)), grpc.local_server_credentials(grpc.LocalConnectionType.UDS))
    await api.start()
    try:
        os.chown(path, -1, server.options.group)
        path.chmod(0o600 if gateway.config.namespace_secrets else 0o660)
        yield
    finally:
        await api.stop(None)


def _unary(method: Callable[..., Any], request: type[Message]) -> grpc.RpcMethodHandler[Any, Any]:
    async def handle(message: Message, context: Any) -> Any:
        try:
            return await method(message, context)
        except RequestError as error:
            await context.abort(error.code, str(error), ((HOST_METADATA, socket.gethostname()),))

    return grpc.unary_unary_rpc_method_handler(handle, request.FromString, methodcaller("SerializeToString"))
