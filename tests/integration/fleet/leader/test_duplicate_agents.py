"""The shards that the leader stops, and those it spares, on an agent whose registration it rejects."""

from __future__ import annotations

import grpc
import pytest

from akv.v1 import agent_pb2 as pb
from akv.v1 import fleet_pb2
from tests.support.etcd import EtcdCluster
from tests.support.fleet import SECONDS, FleetHost, RunningAgent
from tests.support.fleet_steps import agent_of, apply, model, new_leader, wait_closed, wait_shard
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("quick_planning")


async def serve(host: FleetHost, agent: RunningAgent, *models: str) -> None:
    await agent.connect()
    for name in models:
        await apply(host, model(name))
        await wait_shard(host, f"{name}-0-0", pb.SHARD_STATE_RUNNING)


async def stopped_on_rejection(host: FleetHost, shards: list[pb.RunningShard], incarnation: int) -> list[str]:
    """Register an agent that the leader rejects, and return the shards that it is told to stop."""
    async with host.agent(incarnation=incarnation) as agent:
        await agent.connect(running_shards=shards)
        assert (await wait_closed(agent))[0] is grpc.StatusCode.ALREADY_EXISTS
        generations = {shard.shard_id: shard.generation for shard in shards}
        stops = agent.of_kind("stop_shard")
        assert len(stops) == len(agent.received)
        assert all(stop.generation == generations[stop.shard_id] for stop in stops)
        return [stop.shard_id for stop in stops]


async def test_new_leader_stops_the_shards_of_a_displaced_agent(host: FleetHost, etcd: EtcdCluster) -> None:
    async with agent_of(host, incarnation=1) as old, agent_of(host, incarnation=2) as new:
        await serve(host, old, "m")
        await new.connect()
        await new.receive("start_shard")
        other = await new_leader(host, etcd)
        try:
            assert await stopped_on_rejection(other, list(old.shards.values()), 1) == ["m-0-0"]
        finally:
            await other.stop()


@pytest.mark.parametrize("incarnation", [4, 5], ids=["restart-with-lost-state", "clone"])
async def test_rejected_agent_keeps_assigned_shards_until_their_model_is_deleted(
    host: FleetHost, incarnation: int
) -> None:
    async with agent_of(host, incarnation=5) as agent, host.operator() as stub:
        await serve(host, agent, "kept", "deleted")
        shards = list(agent.shards.values())
        assert await stopped_on_rejection(host, shards, incarnation) == []
        await stub.DeleteModel(fleet_pb2.DeleteModelRequest(name="deleted"), timeout=SECONDS)
        await eventually(lambda: "deleted-0-0" not in host.term.shards.statuses, "it is removed", SECONDS)
        assert await stopped_on_rejection(host, shards, incarnation) == ["deleted-0-0"]
        assert list(agent.shards) == ["kept-0-0"]


async def test_new_leader_spares_the_assigned_shards_of_a_rejected_agent(
    host: FleetHost, etcd: EtcdCluster
) -> None:
    async with agent_of(host, incarnation=5) as agent:
        await serve(host, agent, "m")
        other = await new_leader(host, etcd)
        try:
            assert await stopped_on_rejection(other, list(agent.shards.values()), 4) == []
        finally:
            await other.stop()
