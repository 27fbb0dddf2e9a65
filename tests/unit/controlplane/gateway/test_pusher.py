"""PlanPusher against a gRPC server that records plans."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from akv.v1 import dataplane_pb2
from controlplane.base.backoff import Backoff
from controlplane.gateway.dataplane import DataplaneClient, DataplaneError, plan_to_message
from controlplane.gateway.pusher import PlanPusher
from tests.support.gateway_plans import UUID, make_plan, running
from tests.support.grpc_peers import RecordingDataplane
from tests.support.procs import DEFAULT_TIMEOUT, wait_until


@pytest.fixture
def recorder(tmp_path: Path) -> Any:
    dataplane = RecordingDataplane(tmp_path / "d.sock")
    yield dataplane
    dataplane.stop()


@pytest.fixture
async def client(recorder: RecordingDataplane) -> AsyncIterator[DataplaneClient]:
    connection = DataplaneClient(str(recorder.socket))
    yield connection
    await connection.close()


async def until(probe: Callable[[], bool], what: str) -> None:
    await asyncio.to_thread(wait_until, probe, what)


async def in_sync(pusher: PlanPusher) -> None:
    await until(lambda: pusher.in_sync, "the plan is served")


async def reads(recorder: RecordingDataplane, count: int) -> None:
    await until(lambda: recorder.plans_read == count, f"the plan was read {count} times")


async def _pushed(pusher: PlanPusher) -> None:
    """Run the pusher until it is in sync."""
    async with running(pusher):
        await in_sync(pusher)


async def test_sequence_continues_from_the_dataplane(
    recorder: RecordingDataplane, client: DataplaneClient
) -> None:
    recorder.plan = plan_to_message(make_plan("a"), 41)
    pusher = PlanPusher(client, Backoff(0.01, 0.1))
    pusher.set_plan(make_plan("a"))
    await _pushed(pusher)
    assert recorder.applied == []
    pusher.set_plan(make_plan("a", "b"))
    await _pushed(pusher)
    assert [plan.sequence for plan in recorder.applied] == [42]


async def test_sequence_mismatch_triggers_recheck(
    recorder: RecordingDataplane, client: DataplaneClient
) -> None:
    changes: list[bool] = []
    pusher = PlanPusher(client, Backoff(0.01, 0.1), changed=lambda: changes.append(pusher.in_sync))
    pusher.set_plan(make_plan("a"))
    async with running(pusher):
        await until(lambda: changes == [True], "the plan is served")
        pusher.on_status(await client.get_status())
        await client.get_status()  # lets any pending GetPlan arrive
        assert recorder.plans_read == 1
        recorder.plan = None
        pusher.on_status(await client.get_status())
        await until(lambda: len(recorder.applied) == 2, "the plan is pushed again")
        assert recorder.plans_read == 2
    assert changes == [True, False]


async def test_successful_recheck_does_not_notify(
    recorder: RecordingDataplane, client: DataplaneClient
) -> None:
    """A notification triggers another status call, so it would cause an endless loop."""
    reported: list[bool] = []
    pusher = PlanPusher(client, Backoff(0.01, 0.1), changed=lambda: reported.append(pusher.in_sync))
    pusher.set_plan(make_plan("a"))
    async with running(pusher):
        await until(lambda: reported == [True], "the plan is served")
        for answer in (dataplane_pb2.GetStatusResponse(), DataplaneError("GetStatus: internal: broken")):
            read = recorder.plans_read
            pusher.on_status(answer)
            await reads(recorder, read + 1)
        await in_sync(pusher)
        await client.get_status()  # lets pending calls finish
        assert reported == [True]
        assert len(recorder.applied) == 1


@pytest.mark.parametrize(
    "status", [dataplane_pb2.GetStatusResponse(), DataplaneError("GetStatus: deadline_exceeded: no answer")]
)
async def test_recheck_requested_during_a_read_is_not_lost(
    recorder: RecordingDataplane,
    client: DataplaneClient,
    status: dataplane_pb2.GetStatusResponse | DataplaneError,
) -> None:
    pusher = PlanPusher(client, Backoff(0.01, 0.1))
    pusher.set_plan(make_plan("a"))
    async with running(pusher):
        await in_sync(pusher)
        recorder.get_plan_gate.clear()
        pusher.on_status(dataplane_pb2.GetStatusResponse())
        await reads(recorder, 2)
        pusher.on_status(status)
        recorder.get_plan_gate.set()
        await reads(recorder, 3)
        await in_sync(pusher)
        await client.get_status()  # lets any pending GetPlan arrive
    assert recorder.plans_read == 3


async def test_status_timeout_is_not_logged_if_recheck_succeeds(
    recorder: RecordingDataplane, client: DataplaneClient
) -> None:
    pusher = PlanPusher(client, Backoff(0.01, 0.1))
    pusher.set_plan(make_plan("a"))
    with capture_logs() as events:
        async with running(pusher):
            for number in range(3):
                await in_sync(pusher)
                assert recorder.plans_read == 1 + number
                pusher.on_status(DataplaneError("GetStatus: deadline_exceeded: no answer"))
                assert not pusher.in_sync
            await in_sync(pusher)
            recorder.stop()
            await until(lambda: len(events) == 3, "the real failure is logged")
    reported = [event["event"] for event in events]
    assert reported == ["Plan applied", "Dataplane connection lost", "Dataplane unreachable"]


async def test_unsettled_plan_is_pushed_again(recorder: RecordingDataplane, client: DataplaneClient) -> None:
    recorder.plan, recorder.unsettled = plan_to_message(make_plan("a"), 41), True
    pusher = PlanPusher(client, Backoff(0.01, 0.1))
    pusher.set_plan(make_plan("a"))
    await _pushed(pusher)
    assert [plan.sequence for plan in recorder.applied] == [42]


@pytest.mark.parametrize("accepted", [None, "other"])
async def test_only_the_accepted_cluster_replaces_another(
    recorder: RecordingDataplane, client: DataplaneClient, accepted: str | None
) -> None:
    recorder.plan = plan_to_message(make_plan("a"), 7)
    pusher = PlanPusher(client, Backoff(0.01, 0.1), accepted)
    pusher.set_plan(make_plan("x", cluster="other"))
    if accepted is None:
        async with running(pusher):
            await until(lambda: recorder.refused_changes >= 2, "two refusals")
        assert not pusher.in_sync
    else:
        await _pushed(pusher)
    assert recorder.plan.cluster_uuid == (accepted or UUID)


async def test_cancellation_works_at_any_point(client: DataplaneClient) -> None:
    for iterations in range(60):
        pusher = PlanPusher(client, Backoff(0.01, 0.1))
        pusher.set_plan(make_plan("a", f"b{iterations}"))
        task = asyncio.create_task(pusher.run())
        await in_sync(pusher)
        pusher.set_plan(make_plan("a", f"c{iterations}"))
        for _ in range(iterations):
            await asyncio.sleep(0)
        task.cancel()
        done, _ = await asyncio.wait({task}, timeout=DEFAULT_TIMEOUT)
        assert task in done
