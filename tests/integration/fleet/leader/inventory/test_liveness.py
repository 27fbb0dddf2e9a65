"""Node timeouts and reconnects, with real gRPC and etcd."""

from __future__ import annotations

import grpc
import pytest

from akv.v1 import agent_pb2 as pb
from akv.v1 import fleet_pb2
from controlplane.fleet.leader.inventory.nodes import NodeState
from tests.support.etcd import EtcdCluster
from tests.support.fleet import SECONDS, FleetHost, SimAgent, leading
from tests.support.fleet_steps import agent_of, apply, model, wait_shard
from tests.support.manual_clock import ManualClock
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("quick_planning")


async def send_heartbeat(host: FleetHost, agent: SimAgent) -> None:
    """Send an empty heartbeat and wait until the leader has seen it at the manual clock's time."""
    node = host.term.inventory.nodes[agent.node_id]
    await agent.send(heartbeat=pb.Heartbeat())
    await eventually(lambda: node.last_seen == host.term.clock(), "the heartbeat arrives", SECONDS)
    assert node.state is NodeState.READY


async def wait_node_state(host: FleetHost, node_id: str, state: NodeState) -> None:
    node = host.term.inventory.nodes[node_id]
    host.term.wake.set()
    await eventually(lambda: node.state is state, f"{node_id} is {state.value}", SECONDS)


async def disconnect(host: FleetHost, agent: SimAgent) -> None:
    """Drop the stream and wait until the leader has processed all of its messages."""
    await agent.drop()
    connections = host.term.connections
    await eventually(lambda: not connections.is_open(agent.node_id), f"{agent.node_id} disconnects", SECONDS)


async def serve_and_join(host: FleetHost, server: SimAgent, other: SimAgent) -> None:
    """Start a shard on `server`, then connect `other`."""
    await server.connect()
    await apply(host, model())
    await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING, node_id=server.node_id)
    await other.connect()
    await other.receive("ack")


async def test_lost_node_shard_is_rescheduled_and_old_copy_stopped(
    etcd: EtcdCluster,
) -> None:
    clock = ManualClock()
    async with leading(etcd, clock=clock) as host, agent_of(host, "a") as a, agent_of(host, "b") as b:
        await serve_and_join(host, a, b)
        await disconnect(host, a)
        clock.now += 15
        await wait_node_state(host, "a", NodeState.SUSPECT)
        await send_heartbeat(host, b)
        await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING, node_id="a")
        clock.now += 105
        await wait_node_state(host, "a", NodeState.LOST)
        await send_heartbeat(host, b)
        moved = await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING, node_id="b")
        await a.connect()
        stop = await a.receive("stop_shard")
        assert stop.shard_id == "m-0-0"
        assert stop.generation != moved.generation
        await eventually(lambda: not a.shards, "the old shard is gone", SECONDS)
        assert list(b.shards) == ["m-0-0"]
        kinds = [event.change.kind for event in host.term.inventory.nodes["a"].events]
        assert kinds == ["ready", "registered", "suspect", "lost", "ready", "registered"]


async def test_slow_step_does_not_delay_the_next(etcd: EtcdCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = ManualClock()
    async with leading(etcd, clock=clock) as host:
        reconciler = host.term.reconciler
        step, steps = reconciler.step, 0

        async def slow() -> bool:
            nonlocal steps
            steps += 1
            clock.now += 15
            return await step()

        monkeypatch.setattr(reconciler, "step", slow)
        await eventually(lambda: steps >= 3, "more steps run", 30.0)


async def test_lost_node_with_open_stream_must_register_again(
    etcd: EtcdCluster,
) -> None:
    clock = ManualClock()
    async with leading(etcd, clock=clock) as host, agent_of(host, "a") as a, agent_of(host, "b") as b:
        await serve_and_join(host, a, b)
        for _ in range(2):
            clock.now += 60
            await send_heartbeat(host, b)
        await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING, node_id="b")
        await eventually(a.closed.is_set, "the stream of a is closed", SECONDS)
        code, details = await a.status()
        assert code is grpc.StatusCode.ABORTED
        assert details == "no message from this node for 120 s: register again"
        await a.send(heartbeat=pb.Heartbeat())
        await a.connect()
        assert (await a.receive("stop_shard")).shard_id == "m-0-0"
        await eventually(lambda: not a.shards, "the old shard is gone", SECONDS)
        await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING, node_id="b")


async def test_unclaimed_shard_is_stopped_after_reconnect(
    etcd: EtcdCluster,
) -> None:
    clock = ManualClock()
    unclaimed = pb.RunningShard(shard_id="x-0-0", generation=3, state=pb.SHARD_STATE_RUNNING)
    async with leading(etcd, clock=clock) as host, agent_of(host) as agent:
        agent.on_message = None
        agent.shards["x-0-0"] = unclaimed
        await agent.connect()
        await agent.receive("stop_shard")
        await disconnect(host, agent)
        pending = host.term.reconciler._commands
        clock.now += 31
        host.term.wake.set()
        await eventually(lambda: len(pending) == 0, "no command is pending", SECONDS)
        await agent.connect()
        await agent.receive("stop_shard", count=2)
        await disconnect(host, agent)
        async with host.operator() as stub:
            await stub.ForgetNode(fleet_pb2.ForgetNodeRequest(node_id="gpu-1"), timeout=SECONDS)
        assert host.term.shards.find_unclaimed("gpu-1", "x-0-0") is None


async def test_suspect_node_keeps_shards_and_gets_no_new_ones(etcd: EtcdCluster) -> None:
    clock = ManualClock()
    async with leading(etcd, clock=clock) as host, agent_of(host) as agent:
        await agent.connect()
        await apply(host, model())
        await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING)
        clock.now += 15
        await wait_node_state(host, "gpu-1", NodeState.SUSPECT)
        await apply(host, model(replicas=2))
        await eventually(
            lambda: "not ready" in host.term.reconciler.unplaced.get("m/1", ""),
            "the replica is unplaced",
            SECONDS,
        )
        assert len(agent.starts) == 1
        assert host.term.connections.is_open("gpu-1")
        await send_heartbeat(host, agent)
        await wait_shard(host, "m-1-0", pb.SHARD_STATE_RUNNING)
