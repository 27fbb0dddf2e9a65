"""The subset of the cluster API that applies to one server. Other calls return UNIMPLEMENTED."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict

import grpc

from akv.v1 import cache_pb2
from akv.v1 import cluster_pb2 as pb
from controlplane.base.request_errors import Unavailable
from controlplane.base.rpc import Call, Method, Service
from controlplane.base.unix_sockets import unix_target
from controlplane.gateway.dataplane import DataplaneError
from controlplane.health.identify import CardIdentifier
from controlplane.health.namespace_usage import NamespaceUsage, NamespaceUsageReader
from controlplane.server.components import Server
from controlplane.server.gateway import Gateway
from controlplane.server.health.alarms import list_alarms
from controlplane.server.health.cards import list_cards
from controlplane.server.health.checks import check_server
from controlplane.server.health.observer import observe
from controlplane.server.name_record import check_running
from controlplane.server.namespaces import clear_namespace, list_namespaces

_MAX_CALLS = 32
_CALL_SECONDS = 120.0
_START_SECONDS = 30.0


class _Handlers:
    def __init__(self, server: Server, gateway: Gateway) -> None:
        self._server = server
        self._gateway = gateway
        self._namespace_usage = NamespaceUsageReader(
            CardIdentifier(
                dhchap_secret_file=server.mode.secret_file, allow_plain_tcp=gateway.config.allow_plain_tcp
            )
        )
        self.host = socket.gethostname()

    async def get_traffic(self, call: Call) -> cache_pb2.GetTrafficResponse:
        traffic = await self._gateway.traffic(with_tenants=call.request.with_tenants)
        if self._server.discovery:
            traffic.from_peers.CopyFrom(self._server.peer_reads.summary(traffic.cluster.total.read_bytes))
        return traffic

    async def _read_cards(self) -> NamespaceUsage:
        cards = {card.serial: (card.spec.nqn, card.addresses) for card in self._server.cards}
        for peer in self._server.discovery.peers if self._server.discovery else ():
            cards |= {card.serial: (card.nqn, sorted(card.paths)) for card in peer.cards}
        return await self._namespace_usage.read(cards)

    async def list_namespaces(self, _call: Call) -> cache_pb2.ListNamespacesResponse:
        usage = await self._read_cards()
        namespaces = await list_namespaces(self._gateway, self._server.discovery, usage.names)
        return usage.describe(namespaces.values())

    async def clear_namespace(self, call: Call) -> cache_pb2.ClearNamespaceResponse:
        if self._server.options.has_later_files:
            raise Unavailable(
                "nothing was cleared, because a later release wrote this server's files; run it"
            )
        if not self._server.start_grace.expired:
            with suppress(DataplaneError):  # The clear reports a dataplane that has failed to start.
                await self._gateway.client.get_plan(_START_SECONDS)
        name = call.request.name
        namespace = await clear_namespace(self._gateway, self._server.discovery, name)
        unmarked = dict(await self._server.clear_marker.update())
        for card in self._server.cards:
            if not await card.is_live():
                unmarked |= {str(drive.path): "its card is not running" for drive in card.spec.drives}
        # The check comes last, because it may wait for a dead card.
        check = await check_running(self._server, self._gateway, await self._read_cards(), name)
        return cache_pb2.ClearNamespaceResponse(
            namespace=namespace, unmarked_drives=unmarked, name_check=check
        )

    async def get_card_usage(self, _call: Call) -> pb.GetCardUsageResponse:
        own, status = await asyncio.gather(self._server.usage(), self._gateway.status())
        response = pb.GetCardUsageResponse(cards=own)
        serials = {card.xdp_serial for card in own}
        for card in status.cards if status else ():
            if card.serial in serials:
                continue
            usage = response.cards.add(xdp_serial=card.serial)
            if card.active:
                usage.capacity_bytes = card.metrics["capacity_bytes"]
                usage.used_bytes = card.metrics["used_bytes"]
                usage.full = bool(card.metrics["full"])
            else:
                usage.error = "the gateway cannot use the card"
        return response

    async def list_alarms(self, _call: Call) -> pb.ListAlarmsResponse:
        alarms = list_alarms(await observe(self._server))
        response = pb.ListAlarmsResponse(age_seconds=0)
        for alarm in alarms:
            response.alarms.add(**asdict(alarm))
        return response

    async def check_host(self, call: Call) -> pb.CheckHostResponse:
        if call.request.via_host:
            await call.context.abort(
                grpc.StatusCode.UNIMPLEMENTED, "only a cluster host can probe other hosts"
            )
        findings = check_server(self._server, self._gateway, await observe(self._server))
        checks = [pb.HostCheck(**asdict(finding)) for finding in findings]
        return pb.CheckHostResponse(host=self.host, checks=checks)

    async def list_cards(self, _call: Call) -> pb.ListCardsResponse:
        return list_cards(self._server, await observe(self._server))


@asynccontextmanager
async def serve_api(server: Server, gateway: Gateway) -> AsyncIterator[None]:
    """Serve the API on the server's Unix socket while the context is active.

    The server's group may open the socket, because its members can already clear any namespace as gateway
    clients. With namespace secrets a client needs the secret to clear a namespace, so the socket is then
    restricted to the server's user and root.
    """
    handlers = _Handlers(server, gateway)
    cache = {"GetTraffic": Method(_CALL_SECONDS, handlers.get_traffic)}
    if server.mode.is_self_contained:
        cache["ClearNamespace"] = Method(_CALL_SECONDS, handlers.clear_namespace)
        cache["ListNamespaces"] = Method(_CALL_SECONDS, handlers.list_namespaces)
    operator = {
        "CheckHost": Method(_CALL_SECONDS, handlers.check_host),
        "GetCardUsage": Method(_CALL_SECONDS, handlers.get_card_usage),
        "ListAlarms": Method(_CALL_SECONDS, handlers.list_alarms),
        "ListCards": Method(_CALL_SECONDS, handlers.list_cards),
    }
    api = grpc.aio.server(maximum_concurrent_rpcs=_MAX_CALLS)
    Service(cache_pb2.DESCRIPTOR.services_by_name["CacheService"], handlers.host, cache).register(api)
    Service(pb.DESCRIPTOR.services_by_name["OperatorService"], handlers.host, operator).register(api)
    path = server.paths.api_socket
    api.add_secure_port(unix_target(str(path)), grpc.local_server_credentials(grpc.LocalConnectionType.UDS))
    await api.start()
    try:
        os.chown(path, -1, server.options.group)
        path.chmod(0o600 if gateway.config.namespace_secrets else 0o660)
        yield
    finally:
        await api.stop(None)
