"""Scheduling with real gRPC and etcd and simulated agents."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Literal

import pytest

from akv.v1 import agent_pb2 as pb
from akv.v1 import fleet_pb2
from controlplane.fleet.catalogue import Assignment, ModelSpec
from controlplane.fleet.leader.agents import commands
from controlplane.fleet.leader.scheduler import lifecycle
from tests.support.etcd import EtcdCluster
from tests.support.fleet import SECONDS, FleetHost, RunningAgent, leading
from tests.support.fleet_steps import agent_of, apply, model, wait_shard
from tests.support.manual_clock import ManualClock
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("quick_planning")


async def test_model_is_placed_and_started_once(host: FleetHost) -> None:
    async with agent_of(host) as agent:
        await agent.connect()
        assert (await apply(host, model(replicas=2, arguments=["--port", "{port}"]))).changed
        for shard in ("m-0-0", "m-1-0"):
            running = await wait_shard(host, shard, pb.SHARD_STATE_RUNNING)
            assert running.address == "127.0.0.1:8000"
        starts = {start.shard_id: start for start in agent.starts}
        assert [*starts["m-0-0"].gpu_uuids, *starts["m-1-0"].gpu_uuids] == ["gpu-1-gpu0", "gpu-1-gpu1"]
        assert list(starts["m-0-0"].arguments) == ["--port", "{port}"]
        assert not (await apply(host, model(replicas=2, arguments=["--port", "{port}"]))).changed
        assert len(agent.starts) == 2


GIB = 1 << 30


def on(*fabrics: str) -> pb.FabricsReport:
    return pb.FabricsReport(fabrics=[pb.FabricAttachment(fabric=name) for name in fabrics])


async def test_placement_respects_all_constraints(host: FleetHost) -> None:
    one, two = (pb.EnginesReport(versions={"vllm": version}) for version in ("1", "2"))
    async with (
        agent_of(host, "a") as a,
        agent_of(host, "b") as b,
        agent_of(host, "c") as c,
        agent_of(host, "d", gpus=0) as d,
    ):
        await a.connect(fabrics=on("ib0"), engines=one)
        await b.connect(
            fabrics=on("ib0"),
            engines=two,
            memory_total_bytes=64 * GIB,
            problems=[pb.Problem(text="ecc", gpu_index=0)],
        )
        await c.connect(fabrics=on("ib1"), engines=pb.EnginesReport(versions={"sglang": "1"}))
        await d.connect(engines=one)
        for agent in (a, d):  # a node-wide problem excludes its first GPU, if any
            await agent.receive("ack")
            await agent.send(heartbeat=pb.Heartbeat(new_problems=[pb.Problem(text="xid 79")]))
            node = host.term.inventory.nodes[agent.node_id]
            await eventually(lambda node=node: node.facts is not None and node.facts.problems, "known")  # type: ignore[misc]
        cases: dict[str, tuple[dict[str, Any], RunningAgent, list[str]]] = {
            "health": ({"engine_version": "1"}, a, ["a-gpu1"]),
            "version": ({"engine_version": "2"}, b, ["b-gpu1"]),
            "engine": ({"engine": "sglang"}, c, ["c-gpu0"]),
            "memory": ({"gpus": 0, "fabric": "ib0", "memory_bytes": 128 * GIB}, a, []),
            "fabric": ({"engine": "process", "fabric": "ib1"}, c, ["c-gpu1"]),
        }
        for name, (profile, agent, gpus) in cases.items():
            await apply(host, model(name, **profile))
            await wait_shard(host, f"{name}-0-0", pb.SHARD_STATE_RUNNING, node_id=agent.node_id)
            assert list(agent.starts[-1].gpu_uuids) == gpus
        await apply(host, model("wide", engine="process", gpus=0, nodes=2, port=9000))
        ranks = [await wait_shard(host, f"wide-0-{rank}", pb.SHARD_STATE_RUNNING) for rank in (0, 1)]
        assert {shard.node_id for shard in ranks} == {"a", "b"}
        await check_unplaced_reasons(host, c)


async def check_unplaced_reasons(host: FleetHost, c: RunningAgent) -> None:
    await apply(host, model("more", engine="process", gpus=1))
    full = "profile p: nodes: 4 with too few free GPUs that fit"
    await eventually(lambda: host.term.reconciler.unplaced.get("more/0") == full, "all are full", SECONDS)
    await c.send(heartbeat=pb.Heartbeat(fabrics=pb.FabricsReport()))
    node = host.term.inventory.nodes["c"]
    await eventually(
        lambda: node.facts is not None and not node.facts.fabrics, "the heartbeat is applied", SECONDS
    )
    await apply(host, model("late", engine="process", gpus=0, fabric="ib1"))
    gone = "profile p: nodes: 4 not on fabric ib1"
    await eventually(
        lambda: host.term.reconciler.unplaced.get("late/0") == gone, "the replica is unplaced", SECONDS
    )


async def test_unplaced_replica_has_a_reason(host: FleetHost) -> None:
    async with agent_of(host) as agent, host.operator() as stub:
        await agent.connect()
        await agent.receive("ack")
        await apply(host, model(gpus=8))
        unplaced: list[fleet_pb2.Unplaced] = []
        while not unplaced:
            response = await stub.ListShards(fleet_pb2.ListShardsRequest(), timeout=SECONDS)
            unplaced = list(response.unplaced)
        assert unplaced[0].replica_id == "m/0"
        assert unplaced[0].reason == "profile p: nodes: 1 with too few free GPUs that fit"


async def test_gpu_with_foreign_process_is_skipped(host: FleetHost) -> None:
    async with agent_of(host) as agent:
        await agent.connect()
        await agent.receive("ack")
        used = pb.GpuMemoryReport(gpus=[pb.GpuMemory(index=0, used_bytes=40 << 30)])
        await agent.send(heartbeat=pb.Heartbeat(gpu_memory=used, memory_total_bytes=77))
        nodes = host.term.inventory.nodes
        await eventually(
            lambda: (f := nodes["gpu-1"].facts) is not None and f.memory_total == 77,
            "the heartbeat is applied",
        )
        await apply(host, model())
        await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING)
        assert list(agent.starts[0].gpu_uuids) == ["gpu-1-gpu1"]


async def test_progress_is_shown_and_a_crash_is_restarted_with_its_output_kept(
    host: FleetHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with agent_of(host) as agent:
        agent.hold_starts = True
        await agent.connect()
        await apply(host, model())
        await agent.receive("start_shard")
        first = await wait_shard(host, "m-0-0", pb.SHARD_STATE_STARTING)
        progress = pb.ShardProgress(
            shard_id="m-0-0", generation=first.generation, bytes_done=5, bytes_total=10
        )
        await agent.send(shard_progress=progress)
        await wait_shard(host, "m-0-0", pb.SHARD_STATE_STARTING, progress=progress)
        await agent.serve("m-0-0")
        await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING)
        await agent.crash("m-0-0")
        await agent.receive("start_shard", count=2)
        again = await wait_shard(host, "m-0-0", pb.SHARD_STATE_STARTING, failures=1)
        assert again.generation > first.generation
        monkeypatch.setattr(lifecycle, "FIRST_RETRY_SECONDS", 600.0)
        await agent.crash("m-0-0")
        failed = await wait_shard(host, "m-0-0", pb.SHARD_STATE_FAILED, failures=2)
        assert (failed.exit_code, list(failed.last_output)) == (3, ["Traceback", "boom"])
        assert failed.reason == "exit code 3"


async def test_rejected_start_is_retried(host: FleetHost) -> None:
    async with agent_of(host) as agent:
        refusing = True  # keep rejecting until the test has observed the failure
        default_handler = agent.on_message

        async def refuse(message: pb.LeaderMessage) -> None:
            if message.HasField("start_shard") and refusing:
                response = pb.CommandResponse(
                    request_id=message.start_shard.request_id, error="no such weights"
                )
                await agent.send(command_response=response)
                return
            assert default_handler is not None
            await default_handler(message)

        agent.on_message = refuse
        await agent.connect()
        await apply(host, model())
        failed = await wait_shard(host, "m-0-0", pb.SHARD_STATE_FAILED)
        assert failed.reason == "agent rejected the start: no such weights"
        refusing = False
        await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING)


async def test_unacknowledged_start_is_aborted(etcd: EtcdCluster) -> None:
    """The shard may have started, so the failure counts only once the node confirms that it is gone."""
    clock = ManualClock()
    async with leading(etcd, clock=clock) as host, agent_of(host) as agent:
        agent.on_message = None
        await agent.connect()
        await apply(host, model())
        start = await agent.receive("start_shard")
        clock.now += commands.ACK_SECONDS
        await agent.send(heartbeat=pb.Heartbeat())
        aborting = await wait_shard(host, "m-0-0", pb.SHARD_STATE_FAILED, failures=0)
        assert aborting.reason == "agent did not acknowledge the start"
        stop = await agent.receive("stop_shard")
        assert (stop.shard_id, stop.generation) == ("m-0-0", start.generation)
        await agent.send(command_response=pb.CommandResponse(request_id=stop.request_id, gone=True))
        failed = await wait_shard(host, "m-0-0", pb.SHARD_STATE_FAILED, failures=1)
        assert failed.reason == "agent did not acknowledge the start"
        assert len(agent.of_kind("start_shard")) == 1


async def test_start_survives_lost_acknowledgement(etcd: EtcdCluster) -> None:
    clock = ManualClock()
    async with leading(etcd, clock=clock) as host, agent_of(host) as agent:
        agent.on_message = None
        await agent.connect()
        await apply(host, model())
        start = await agent.receive("start_shard")
        agent.shards["m-0-0"] = pb.RunningShard(
            shard_id="m-0-0",
            generation=start.generation,
            state=pb.SHARD_STATE_STARTING,
            gpu_uuids=start.gpu_uuids,
        )
        await agent.drop()
        await agent.connect()
        await agent.receive("ack", count=2)
        clock.now += 31
        await agent.send(heartbeat=pb.Heartbeat())
        host.term.wake.set()
        pending = host.term.reconciler._commands
        await eventually(lambda: len(pending) == 0, "no command is pending", SECONDS)
        await agent.serve("m-0-0")
        await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING, generation=start.generation)
        assert agent.of_kind("stop_shard") == []


async def test_shard_moves_off_sick_or_missing_gpu(host: FleetHost) -> None:
    async with agent_of(host, gpus=3) as agent:
        await agent.connect()
        await apply(host, model())
        await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING)
        await agent.send(heartbeat=pb.Heartbeat(new_problems=[pb.Problem(text="xid 79", gpu_index=0)]))
        await agent.crash("m-0-0")
        await eventually(lambda: len(agent.starts) == 2, "the shard restarts", SECONDS)
        await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING)
        left = agent.description()
        del left.gpus[:2]
        await agent.send(register=left)
        await agent.crash("m-0-0")
        await eventually(lambda: len(agent.starts) == 3, "the shard restarts", SECONDS)
        used = [list(start.gpu_uuids) for start in agent.starts]
        assert used == [["gpu-1-gpu0"], ["gpu-1-gpu1"], ["gpu-1-gpu2"]]


async def test_node_may_be_forgotten_during_a_start(host: FleetHost, monkeypatch: pytest.MonkeyPatch) -> None:
    store = host.term.store
    write = store.put_assignments
    async with agent_of(host, "a") as a, agent_of(host, "b") as b, host.operator() as stub:

        async def intercept_write(assignments: Sequence[Assignment]) -> None:
            await write(assignments)
            if any(placement.generation for one in assignments for placement in one.placements):
                monkeypatch.setattr(store, "put_assignments", write)
                await a.drop()
                await eventually(
                    lambda: not host.term.connections.is_open("a"), "the node disconnects", SECONDS
                )
                await stub.ForgetNode(fleet_pb2.ForgetNodeRequest(node_id="a"), timeout=SECONDS)

        await a.connect()
        await a.receive("ack")
        monkeypatch.setattr(store, "put_assignments", intercept_write)
        await apply(host, model())
        await eventually(lambda: "a" not in host.term.inventory.nodes, "the entry is removed", SECONDS)
        await b.connect()
        await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING, node_id="b")


async def test_concurrent_model_updates_are_serialized(
    host: FleetHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    await apply(host, model())
    store = host.term.store
    write = store.put_model
    entered, proceed, waits = asyncio.Event(), asyncio.Event(), asyncio.Event()
    acquire = host.term.catalogue_lock.acquire

    async def observed_acquire() -> Literal[True]:
        waits.set()
        return await acquire()

    async def intercept_write(spec: ModelSpec) -> None:
        monkeypatch.setattr(store, "put_model", write)
        entered.set()
        await proceed.wait()
        await write(spec)

    monkeypatch.setattr(store, "put_model", intercept_write)
    async with host.operator() as stub:
        applied = asyncio.create_task(apply(host, model(arguments=["--new"])))
        await entered.wait()
        monkeypatch.setattr(host.term.catalogue_lock, "acquire", observed_acquire)
        request = fleet_pb2.ScaleModelRequest(name="m", replicas=3)
        scaled = asyncio.ensure_future(stub.ScaleModel(request, timeout=SECONDS))
        await eventually(waits.is_set, "the second change waits for the first", SECONDS)
        proceed.set()
        assert (await applied).model.revision == 2
        found = (await scaled).model
    assert (found.revision, found.replicas, list(found.profiles[0].arguments)) == (3, 3, ["--new"])


async def test_exit_details_arrive_after_reconnect(host: FleetHost, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lifecycle, "FIRST_RETRY_SECONDS", 600.0)
    async with agent_of(host) as agent:
        await agent.connect()
        await apply(host, model())
        await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING)
        await agent.drop()
        ended = agent.shards.pop("m-0-0")
        await agent.connect()
        await wait_shard(
            host, "m-0-0", pb.SHARD_STATE_FAILED, reason="shard was missing when its node registered"
        )
        await agent.send_event(
            ended, pb.SHARD_STATE_FAILED, error="exit code 7", exit_code=7, last_output=["bye"]
        )
        failed = await wait_shard(host, "m-0-0", pb.SHARD_STATE_FAILED, reason="exit code 7", exit_code=7)
        assert (failed.failures, list(failed.last_output)) == (1, ["bye"])


async def test_progress_does_not_extend_start_deadline(
    host: FleetHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lifecycle, "FIRST_RETRY_SECONDS", 600.0)
    updates = 0

    async def report_progress(agent: RunningAgent) -> None:
        nonlocal updates
        start = await agent.receive("start_shard")
        while True:
            updates += 1
            progress = pb.ShardProgress(
                shard_id="m-0-0", generation=start.generation, bytes_done=updates, bytes_total=1 << 40
            )
            await agent.send(shard_progress=progress)
            await asyncio.sleep(0.05)

    async with agent_of(host) as agent:
        agent.hold_starts = True
        await agent.connect()
        reporter = asyncio.create_task(report_progress(agent))
        await apply(host, model(start_seconds=1))
        try:
            failed = await wait_shard(host, "m-0-0", pb.SHARD_STATE_FAILED, failures=1)
        finally:
            reporter.cancel()
            await asyncio.gather(reporter, return_exceptions=True)
        assert failed.reason == "not ready within 1 s of its start"
        assert updates > 1
        assert (await agent.receive("stop_shard")).shard_id == "m-0-0"


async def test_scale_to_zero_drains_shards(host: FleetHost) -> None:
    async with agent_of(host) as agent, host.operator() as stub:
        await agent.connect()
        await apply(host, model(drain_seconds=7))
        await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING)
        await stub.ScaleModel(fleet_pb2.ScaleModelRequest(name="m", replicas=0), timeout=SECONDS)
        drain = await agent.receive("drain_shard")
        assert (drain.shard_id, drain.seconds) == ("m-0-0", 7.0)
        await eventually(
            lambda: not host.term.store.records.assignments, "the assignment is removed", SECONDS
        )
        assert agent.of_kind("stop_shard") == []
        await stub.DeleteModel(fleet_pb2.DeleteModelRequest(name="m"), timeout=SECONDS)
        assert (await stub.GetModels(fleet_pb2.GetModelsRequest(), timeout=SECONDS)).models == []


async def test_drain_node_and_undo(host: FleetHost) -> None:
    async with agent_of(host, "a") as a, agent_of(host, "b") as b, host.operator() as stub:
        await a.connect()
        await b.connect()
        await apply(host, model(drain_seconds=0))
        first = await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING)
        response = await stub.DrainNode(fleet_pb2.DrainNodeRequest(node_id=first.node_id), timeout=SECONDS)
        assert list(response.shard_ids) == ["m-0-0"]
        other = {"a": "b", "b": "a"}[first.node_id]
        await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING, node_id=other)
        node = await stub.GetNode(fleet_pb2.GetNodeRequest(node_id=first.node_id), timeout=SECONDS)
        assert (node.summary.draining, node.summary.shards, node.summary.gpus_free) == (True, 0, 2)
        await stub.DrainNode(fleet_pb2.DrainNodeRequest(node_id=first.node_id, undo=True), timeout=SECONDS)
        assert not host.term.inventory.nodes[first.node_id].draining
