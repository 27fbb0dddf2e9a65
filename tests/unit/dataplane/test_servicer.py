"""DataplaneService with a native dataplane that is slow or fails."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import cast

import grpc
import pytest

from akv.v1 import cache_pb2, dataplane_pb2, dataplane_pb2_grpc, plan_pb2
from controlplane.base.backoff import Backoff
from controlplane.gateway.dataplane import DataplaneClient, plan_to_message
from controlplane.gateway.pusher import PlanPusher
from dataplane._native import Dataplane, NamespaceTable
from dataplane.engine_history import EngineHistory
from dataplane.generations import GenerationStore
from dataplane.servicer import DataplaneServicer
from tests.support.gateway_plans import make_plan, running
from tests.support.procs import DEFAULT_TIMEOUT


class ScriptedDataplane:
    """Blocks in apply_plan until `unblocked` is set, then raises `failure` if there is one."""

    def __init__(self) -> None:
        self.sequences: list[int] = []
        self.max_age = 0
        self.namespaces = NamespaceTable()
        self.unblocked = threading.Event()
        self.unblocked.set()
        self.failure: Exception | None = None

    def apply_plan(self, *, sequence: int, **_: object) -> bool:
        assert self.unblocked.wait(DEFAULT_TIMEOUT)
        if self.failure is not None:
            raise self.failure
        self.sequences.append(sequence)
        return True

    def status(self) -> list[object]:
        return []

    def counters(self) -> dict[str, int]:
        return {}

    def latency(self) -> list[object]:
        return []

    def namespace_metrics(self) -> dict[bytes, object]:
        return {}

    def delivered_bytes(self) -> dict[str, int]:
        return {}

    def memory_tier_oldest_age(self) -> None:
        return None

    def heartbeat(self) -> float:
        return 0.0

    def oversized_value(self) -> None:
        return None

    def incompatible_clients(self) -> list[object]:
        return []


class Service:
    """The servicer on a Unix socket, with a client stub."""

    def __init__(self, socket: Path) -> None:
        self.socket = str(socket)
        self.dataplane = ScriptedDataplane()
        generations = GenerationStore(self.dataplane.namespaces, socket.parent)
        self.servicer = DataplaneServicer(
            cast(Dataplane, self.dataplane),
            generations,
            EngineHistory(self.dataplane.namespaces, socket.parent),
            "kv-nvme",
            "",
            lambda: False,
            lambda _: None,
            cache_pb2.GatewayCapacity(),
        )
        self._channel = grpc.aio.insecure_channel(
            f"unix:{socket}", options=(("grpc.default_authority", "localhost"),)
        )
        self._stub: dataplane_pb2_grpc.DataplaneServiceAsyncStub = dataplane_pb2_grpc.DataplaneServiceStub(
            self._channel
        )

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        server = grpc.aio.server()
        dataplane_pb2_grpc.add_DataplaneServiceServicer_to_server(self.servicer, server)
        server.add_insecure_port(f"unix:{self.socket}")
        await server.start()
        try:
            yield
        finally:
            self.dataplane.unblocked.set()
            await self._channel.close()
            await server.stop(None)
            await self.servicer.close()

    async def apply(self, plan: plan_pb2.Plan, seconds: float = DEFAULT_TIMEOUT) -> bool:
        request = dataplane_pb2.ApplyPlanRequest(plan=plan)
        return (await self._stub.ApplyPlan(request, timeout=seconds)).changed

    async def time_out(self, plan: plan_pb2.Plan) -> None:
        """Block the dataplane and let ApplyPlan expire. A call that expired before it arrived is repeated."""
        self.dataplane.unblocked.clear()
        async with asyncio.timeout(DEFAULT_TIMEOUT):
            while await self.plan() != (plan.sequence, False):
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await self.apply(plan, seconds=0.1)
                assert caught.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED

    async def plan(self) -> tuple[int, bool]:
        """Return the sequence from GetPlan, and True if all workers have confirmed it."""
        response = await self._stub.GetPlan(dataplane_pb2.GetPlanRequest(), timeout=DEFAULT_TIMEOUT)
        return response.plan.sequence, not response.unsettled

    async def served_sequence(self) -> int:
        response = await self._stub.GetStatus(dataplane_pb2.GetStatusRequest(), timeout=DEFAULT_TIMEOUT)
        return response.plan_sequence


@pytest.fixture
async def service(tmp_path: Path) -> AsyncIterator[Service]:
    instance = Service(tmp_path / "d.sock")
    async with instance.running():
        yield instance


A, B = plan_to_message(make_plan("a"), 1), plan_to_message(make_plan("a", "b"), 2)


async def test_plan_is_applied_after_its_rpc_times_out(service: Service) -> None:
    assert await service.apply(A)
    await service.time_out(B)
    assert await service.plan() == (2, False)
    assert await service.served_sequence() == 0
    service.dataplane.unblocked.set()
    assert not await service.apply(B)  # queues behind the first attempt
    assert await service.plan() == (2, True)
    assert await service.served_sequence() == 2
    assert service.dataplane.sequences == [1, 2]


async def test_pusher_restores_the_previous_plan_after_a_timeout(service: Service) -> None:
    """A card recovers while the plan that excludes it is still being applied."""
    assert await service.apply(A)
    await service.time_out(B)
    client = DataplaneClient(service.socket)
    pusher = PlanPusher(client, Backoff(0.01, 0.1))
    pusher.set_plan(make_plan("a"))
    try:
        async with running(pusher), asyncio.timeout(DEFAULT_TIMEOUT):
            service.dataplane.unblocked.set()
            while await service.plan() != (3, True):
                pass
    finally:
        await client.close()
    assert service.dataplane.sequences == [1, 2, 3]


async def test_failed_plan_can_be_retried(service: Service) -> None:
    assert await service.apply(A)
    service.dataplane.failure = RuntimeError("a worker did not response in time")
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await service.apply(B)
    assert (caught.value.code(), caught.value.details()) == (
        grpc.StatusCode.UNAVAILABLE,
        "a worker did not response in time",
    )
    assert await service.plan() == (2, False)
    service.dataplane.failure = None
    assert await service.apply(B)
    assert await service.plan() == (2, True)
    assert not await service.apply(B)
    assert service.dataplane.sequences == [1, 2]


async def test_rejected_plan_changes_nothing(service: Service) -> None:
    assert await service.apply(A)
    service.dataplane.failure = ValueError("fingerprint does not match")
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await service.apply(B)
    assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert await service.plan() == (1, True)
    assert await service.served_sequence() == 1
