"""Leader changes and call forwarding, with real gRPC and etcd."""

from __future__ import annotations

import time

import grpc
import pytest

from akv.v1 import agent_pb2 as pb
from akv.v1 import fleet_pb2
from controlplane.fleet.leader.inventory.nodes import FleetTimeouts, NodeState
from controlplane.fleet.leader.scheduler import node_exclusions
from controlplane.security.pki import Role
from tests.support.etcd import EtcdCluster
from tests.support.fleet import SECONDS, FleetHost, RunningAgent
from tests.support.fleet_steps import agent_of, apply, model, new_leader, wait_shard
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("quick_planning")


async def test_node_exclusions_survive_a_leader_change(host: FleetHost, etcd: EtcdCluster) -> None:
    async with agent_of(host, gpus=1) as bad, agent_of(host, "gpu-2") as good:
        await bad.connect()
        await bad.receive("ack")
        await good.connect()
        await good.receive("ack")
        bad.hold_starts = True
        await apply(host, model())
        for number in range(1, 4):
            await eventually(lambda n=number: len(bad.starts) == n, f"start {number} came", SECONDS)  # type: ignore[misc]
            await bad.crash("m-0-0")
        moved = await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING, node_id="gpu-2", failures=0)
        assert moved.reason == "rescheduled after repeated failures on gpu-1"
        assert moved.generation > bad.starts[-1].generation
        assert len(bad.starts) == 3
        for number in range(1, 3):
            await good.crash("m-0-0")
            await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING, failures=number)
        await check_new_leader_keeps_failure_history(host, etcd, good)


async def check_new_leader_keeps_failure_history(
    host: FleetHost, etcd: EtcdCluster, good: RunningAgent
) -> None:
    other = await new_leader(host, etcd)
    try:
        excluded = other.term.reconciler.node_exclusions["m/0"]
        assert list(excluded) == ["gpu-1"]
        assert 0 < excluded["gpu-1"] - other.term.clock() <= node_exclusions.EXCLUSION_SECONDS
        async with agent_of(other, "gpu-2", gpus=1, sequence=good.sequence) as again:
            again.shards = good.shards
            await again.connect()
            adopted = await wait_shard(other, "m-0-0", pb.SHARD_STATE_RUNNING, node_id="gpu-2", failures=2)
            assert adopted.reason == "rescheduled after repeated failures on gpu-1"
    finally:
        await other.stop()


async def test_new_leader_adopts_running_shards(host: FleetHost, etcd: EtcdCluster) -> None:
    async with agent_of(host, "a") as a, agent_of(host, "b") as b:
        await a.connect()
        await b.connect()
        await apply(host, model(replicas=2))
        before = [await wait_shard(host, f"m-{n}-0", pb.SHARD_STATE_RUNNING) for n in (0, 1)]
        other = await new_leader(host, etcd)
        try:
            await eventually(
                lambda: "waiting for a, b" in str(other.term.reconciler.waiting),
                "the leader waits for both nodes",
                SECONDS,
            )
            moved = []
            for old in (a, b):
                agent = agent_of(other, old.node_id, sequence=old.sequence)
                agent.shards = old.shards
                await agent.connect()
                moved.append(agent)
            after = [await wait_shard(other, f"m-{n}-0", pb.SHARD_STATE_RUNNING) for n in (0, 1)]
            await eventually(lambda: other.term.reconciler.waiting is None, "scheduling resumes", SECONDS)
            assert [s.generation for s in after] == [s.generation for s in before]
            assert [s.node_id for s in after] == [s.node_id for s in before]
            for agent in moved:
                assert agent.starts == []
                assert agent.of_kind("stop_shard") == []
                await agent.close()
        finally:
            await other.stop()


async def test_a_leader_change_in_the_middle_of_a_start(host: FleetHost, etcd: EtcdCluster) -> None:
    """The delivered start continues. The start that never reached the node is sent again."""
    async with agent_of(host) as agent:
        agent.hold_starts = True
        await agent.connect()
        await apply(host, model(replicas=2))
        for shard in ("m-0-0", "m-1-0"):
            await wait_shard(host, shard, pb.SHARD_STATE_STARTING)
        await eventually(lambda: len(agent.shards) == 2, "both starts arrive", SECONDS)
        del agent.shards["m-1-0"]
        other = await new_leader(host, etcd)
        try:
            async with agent_of(other, sequence=agent.sequence) as again:
                again.shards = agent.shards
                again.hold_starts = True
                await again.connect()
                await eventually(lambda: len(again.starts) == 1, "one start is repeated", SECONDS)
                assert again.starts[0].shard_id == "m-1-0"
                assert again.starts[0].generation > agent.starts[1].generation
                await again.serve("m-0-0")
                await again.serve("m-1-0")
                for shard in ("m-0-0", "m-1-0"):
                    await wait_shard(other, shard, pb.SHARD_STATE_RUNNING)
                assert len(again.starts) == 1
        finally:
            await other.stop()


async def test_new_leader_schedules_after_grace_period(host: FleetHost, etcd: EtcdCluster) -> None:
    async with agent_of(host, "a") as a, agent_of(host, "b") as b:
        await a.connect()
        await b.connect()
        await eventually(lambda: len(host.term.store.records.nodes) == 2, "both are known", SECONDS)
        timeouts = FleetTimeouts(heartbeat=0.5, suspect=60.0, lost=600.0, grace=1.5)
        began = time.monotonic()
        other = await new_leader(host, etcd, timeouts=timeouts)
        try:
            async with agent_of(other, "a", sequence=a.sequence) as again:
                await again.connect()
                await apply(other, model())
                await again.receive("start_shard")
                assert time.monotonic() - began >= timeouts.grace
                await wait_shard(other, "m-0-0", pb.SHARD_STATE_RUNNING, node_id="a")
                assert other.term.inventory.nodes["b"].state is NodeState.EXPECTED
        finally:
            await other.stop()


async def test_standby_forwards_calls_over_tls(etcd: EtcdCluster) -> None:
    leader, standby = FleetHost("host-1"), FleetHost("host-2")
    await leader.start()
    await standby.start()
    try:
        async with standby.operator() as stub:
            with pytest.raises(grpc.aio.AioRpcError, match="no leader is elected"):
                await stub.ListNodes(fleet_pb2.ListNodesRequest(), timeout=SECONDS)
        await leader.lead(etcd.endpoints[0])
        standby.follow(leader)
        await eventually(standby.knows_leader, "the standby knows the leader")
        async with leader.agent() as agent:
            await agent.connect()
            await agent.receive("ack")
            async with standby.operator() as stub:
                response = await stub.ListNodes(fleet_pb2.ListNodesRequest(), timeout=SECONDS)
                assert (response.leader, [n.node_id for n in response.nodes]) == ("host-1", ["gpu-1"])
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await stub.GetNode(fleet_pb2.GetNodeRequest(node_id="x"), timeout=SECONDS)
                assert caught.value.code() is grpc.StatusCode.NOT_FOUND
                assert dict(iter(caught.value.trailing_metadata() or ()))["awide-host"] == "host-1"
            async with leader.operator(Role.AGENT, "gpu-1") as stub:
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await stub.ListNodes(fleet_pb2.ListNodesRequest(), timeout=SECONDS)
                assert caught.value.code() is grpc.StatusCode.PERMISSION_DENIED
    finally:
        await standby.stop()
        await leader.stop()


async def test_forwarding_does_not_loop() -> None:
    one, two = FleetHost("host-1"), FleetHost("host-2")
    await one.start()
    await two.start()
    try:
        one.follow(two)
        two.follow(one)
        for host in (one, two):
            await eventually(host.knows_leader, "the host knows a leader")
        async with one.operator() as stub:
            with pytest.raises(grpc.aio.AioRpcError, match="host-2 is not the leader"):
                await stub.ListNodes(fleet_pb2.ListNodesRequest(), timeout=SECONDS)
    finally:
        await one.stop()
        await two.stop()
