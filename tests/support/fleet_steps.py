"""Common steps of the fleet integration tests."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest

from akv.v1 import agent_pb2 as pb
from akv.v1 import fleet_pb2
from controlplane.fleet.leader.scheduler import lifecycle, reconciler
from controlplane.security.pki import Role
from tests.support.etcd import EtcdCluster
from tests.support.fleet import SECONDS, FleetHost, RunningAgent, SimAgent
from tests.support.waiting import eventually

QUICK_RETRY = 0.3


async def wait_closed(agent: SimAgent) -> tuple[grpc.StatusCode, str]:
    """Wait for the stream to close and return its status."""
    await eventually(agent.closed.is_set, "the stream ended", SECONDS)
    return await agent.status()


def plan_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten restart delays, and disable the periodic resync so that it cannot hide a missed wake-up."""
    monkeypatch.setattr(lifecycle, "FIRST_RETRY_SECONDS", QUICK_RETRY)
    monkeypatch.setattr(reconciler, "TICK_SECONDS", 0.1)
    monkeypatch.setattr(reconciler, "RESYNC_SECONDS", 3600.0)


def agent_of(host: FleetHost, node: str = "gpu-1", **fields: Any) -> RunningAgent:
    return RunningAgent(node, host.channel(Role.AGENT, node), **{"gpus": 2, **fields})


def model(name: str = "m", replicas: int = 1, **profile: Any) -> fleet_pb2.Model:
    base = {"name": "p", "engine": "vllm", "gpus": 1}
    return fleet_pb2.Model(name=name, replicas=replicas, profiles=[fleet_pb2.Profile(**{**base, **profile})])


async def apply(host: FleetHost, spec: fleet_pb2.Model) -> fleet_pb2.ApplyModelResponse:
    async with host.operator() as stub:
        response: fleet_pb2.ApplyModelResponse = await stub.ApplyModel(
            fleet_pb2.ApplyModelRequest(model=spec), timeout=SECONDS
        )
        return response


async def shards(host: FleetHost) -> dict[str, fleet_pb2.Shard]:
    async with host.operator() as stub:
        response = await stub.ListShards(fleet_pb2.ListShardsRequest(), timeout=SECONDS)
        return {shard.shard_id: shard for shard in response.shards}


async def wait_shard(
    host: FleetHost, shard: str, state: pb.ShardState.ValueType, **fields: Any
) -> fleet_pb2.Shard:
    """Wait for a shard to have this state and these field values."""
    deadline = asyncio.get_running_loop().time() + SECONDS
    listed: dict[str, fleet_pb2.Shard] = {}
    while asyncio.get_running_loop().time() < deadline:
        listed = await shards(host)
        current = listed.get(shard)
        matches = current is not None and current.state == state
        if current is not None and matches and all(getattr(current, k) == v for k, v in fields.items()):
            return current
        await asyncio.sleep(0.02)
    raise AssertionError(f"{shard} is not {pb.ShardState.Name(state)} {fields}: {listed}")


async def new_leader(host: FleetHost, etcd: EtcdCluster, name: str = "host-2", **fields: Any) -> FleetHost:
    """Start another host and hand the leadership to it."""
    other = FleetHost(name, host.authority, **fields)
    await other.start()
    await host.resign(other)
    await other.lead(etcd.endpoints[0])
    return other
