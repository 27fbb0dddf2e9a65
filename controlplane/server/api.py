"""The subset of the cluster API that applies to one server. Other calls return UNIMPLEMENTED."""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict
from operator import methodcaller
from typing import Any

import grpc
from google.protobuf.message import Message

from akv.v1 import cache_pb2
from akv.v1 import cluster_pb2 as pb
from controlplane.base.request_errors import HOST_METADATA, RequestError, Unavailable
from controlplane.base.unix_sockets import unix_target
from controlplane.server.components import Server
from controlplane.server.gateway import Gateway
from controlplane.server.health.alarms import list_alarms
from controlplane.server.health.cards import list_cards
from controlplane.server.health.checks import check_server
from controlplane.server.health.observer import observe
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
        serials = {card.xdp_serial for card in own}
        for card in status.cards if status else ():
            if card.serial in serials:
                continue
            usage = response.cards.add(xdp_serial=card.serial)
            if card.active:
                usage.capacity_bytes = card.metrics["capacity_bytes"]
                usage.used_bytes = card.metrics["used_bytes"]
            else:
                usage.error = "the gateway cannot use the card"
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
        return list_cards(self._server, await observe(self._server))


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
