"""The API server applies its own deadline to every call and stream."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from akv.v1 import cluster_pb2, cluster_pb2_grpc
from controlplane.cluster.api import handlers
from controlplane.cluster.api.server import ClusterServer
from controlplane.cluster.security.authorization import Authorizer
from tests.support.addresses import LoopbackNet, free_port
from tests.support.pki import RevokedSet

LIMIT = 0.3
TIMEOUT = 30.0


class HangingOperations:
    """Operations that never complete, as with a hung etcd."""

    def __getattr__(self, name: str) -> Any:
        async def wait(*_: object) -> None:
            await asyncio.Event().wait()

        return wait


@asynccontextmanager
async def serving(net: LoopbackNet) -> AsyncIterator[grpc.aio.Channel]:
    endpoint = f"{net.host(1)}:{free_port(net.host(1))}"
    authorizer = Authorizer("host-1", RevokedSet(), secure=False, stream_seconds=LIMIT)
    hanging: Any = HangingOperations()
    servicer = handlers.cluster_service("host-1", hanging, hanging, hanging)
    server = ClusterServer(endpoint, authorizer, [servicer.register])
    await server.start()
    try:
        async with asyncio.timeout(TIMEOUT), grpc.aio.insecure_channel(endpoint) as channel:
            yield channel
    finally:
        await server.stop()


async def code_of(call: Any) -> tuple[grpc.StatusCode, str]:
    """Await a failing call and return its status code and details."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    assert dict(iter(caught.value.trailing_metadata() or ()))["awide-host"] == "host-1"
    return caught.value.code(), caught.value.details() or ""


async def test_calls_time_out_on_the_server(
    loopback_net: LoopbackNet, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("READ_SECONDS", "JOIN_SECONDS", "CHANGE_SECONDS"):
        monkeypatch.setattr(handlers, name, LIMIT)
    async with serving(loopback_net) as channel:
        stub: cluster_pb2_grpc.ClusterServiceAsyncStub = cluster_pb2_grpc.ClusterServiceStub(channel)
        methods = cluster_pb2.DESCRIPTOR.services_by_name["ClusterService"].methods
        calls = [getattr(stub, m.name)(getattr(cluster_pb2, m.input_type.name)()) for m in methods]
        results = await asyncio.gather(*map(code_of, calls))
    assert len(results) == 6
    assert {code for code, _ in results} == {grpc.StatusCode.DEADLINE_EXCEEDED}
    assert all("try again" in details for _, details in results)


async def test_streams_time_out_on_the_server(loopback_net: LoopbackNet) -> None:
    async def watch(channel: grpc.aio.Channel) -> None:
        stub: health_pb2_grpc.HealthAsyncStub = health_pb2_grpc.HealthStub(channel)
        async for response in stub.Watch(health_pb2.HealthCheckRequest()):
            assert response.status == health_pb2.HealthCheckResponse.SERVING

    async def reflect(channel: grpc.aio.Channel) -> None:
        async def requests() -> AsyncIterator[reflection_pb2.ServerReflectionRequest]:
            yield reflection_pb2.ServerReflectionRequest(list_services="")
            await asyncio.Event().wait()

        async for response in reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo(
            requests()
        ):
            assert response.list_services_response.service

    async with serving(loopback_net) as channel:
        results = await asyncio.gather(code_of(watch(channel)), code_of(reflect(channel)))
    assert {code for code, _ in results} == {grpc.StatusCode.DEADLINE_EXCEEDED}
    assert all("open a new one" in details for _, details in results)
