"""The akv-agent process against the real fleet service, over mTLS."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from akv.v1 import agent_pb2 as pb
from akv.v1 import fleet_pb2
from controlplane.fleet.leader.inventory.nodes import FleetTimeouts
from controlplane.security.pki import Role
from tests.support.addresses import LoopbackNet
from tests.support.agents import key_paths, write_config
from tests.support.etcd import EtcdCluster
from tests.support.fleet import FleetHost
from tests.support.pki import TestAuthority
from tests.support.procs import START, Program, mark_logs, python_module
from tests.support.shards import ENGINE, kill_shards
from tests.support.waiting import eventually

SECONDS = 60.0
TIMEOUTS = FleetTimeouts(heartbeat=0.3, suspect=60.0, lost=600.0, grace=30.0)


@dataclass
class FleetFixture:
    base: Path
    etcd: EtcdCluster
    authority: TestAuthority
    net: LoopbackNet = field(default_factory=LoopbackNet.pick)
    hosts: list[FleetHost] = field(default_factory=list)

    async def host(self, name: str) -> FleetHost:
        host = FleetHost(name, self.authority, timeouts=TIMEOUTS)
        await host.start()
        self.hosts.append(host)
        return host

    def config(self, node: str, *, certificate_of: str = "", **keys: Any) -> Path:
        files = self.authority.issue(Role.AGENT, certificate_of or node)
        hosts = ",".join(host.api for host in self.hosts)
        keys = {"address": self.net.host(1), **key_paths(files), **keys}
        return write_config(self.base / node, node, hosts, **keys)

    def agent(self, config: Path) -> Program:
        return Program(python_module("controlplane.fleet.agent", "--config", str(config)), name="akv-agent")

    async def shard(self, matches: Callable[[fleet_pb2.Shard], bool], description: str) -> fleet_pb2.Shard:
        """Wait until the leader lists a matching shard."""
        seen: list[fleet_pb2.Shard] = []
        async with self.hosts[0].operator() as stub:
            for _ in range(int(SECONDS / 0.1)):
                response = await stub.ListShards(fleet_pb2.ListShardsRequest(), timeout=SECONDS)
                seen = list(response.shards)
                for shard in seen:
                    if matches(shard):
                        return shard
                await asyncio.sleep(0.1)
        raise AssertionError(f"no shard that {description} within {SECONDS} s: {seen}")


@pytest.fixture
def fleet(tmp_path: Path, etcd: EtcdCluster) -> Iterator[FleetFixture]:
    yield FleetFixture(tmp_path, etcd, TestAuthority(tmp_path / "pki"))
    for folder in tmp_path.iterdir():
        kill_shards(folder / "state" / "shards")


@pytest_asyncio.fixture
async def leader(fleet: FleetFixture) -> AsyncIterator[FleetHost]:
    host = await fleet.host("host-1")
    await host.lead(fleet.etcd.endpoints[0])
    yield host
    for one in fleet.hosts:
        await one.stop()


def model(**profile: Any) -> fleet_pb2.Model:
    base = {
        "name": "p",
        "engine": "process",
        "arguments": [sys.executable, str(ENGINE), "--host", "{address}", "--port", "{port}"],
        "health_path": "/health",
        "drain_path": "/drain",
    }
    return fleet_pb2.Model(name="m", replicas=1, profiles=[fleet_pb2.Profile(**{**base, **profile})])


async def apply(fleet: FleetFixture, spec: fleet_pb2.Model) -> None:
    async with fleet.hosts[0].operator() as stub:
        await stub.ApplyModel(fleet_pb2.ApplyModelRequest(model=spec), timeout=SECONDS)


def is_running(shard: fleet_pb2.Shard) -> bool:
    return shard.state == pb.SHARD_STATE_RUNNING


async def test_adopted_shard_is_restarted_after_liveness_failure(
    fleet: FleetFixture, leader: FleetHost
) -> None:
    config = fleet.config("gpu-1", health_interval_ms=100, health_misses=2)
    with fleet.agent(config) as agent:
        await apply(fleet, model())
        first = await fleet.shard(is_running, "runs")
        agent.kill()
    with fleet.agent(config) as agent:
        await asyncio.to_thread(agent.wait_event, "Connected to the leader", SECONDS, after=START)
        again = await fleet.shard(is_running, "runs again")
        assert (again.generation, again.address) == (first.generation, first.address)
        # The health check starts failing: the agent stops the engine and the leader restarts it.
        host, _, port = first.address.rpartition(":")
        _, writer = await asyncio.open_connection(host, int(port))
        mark = mark_logs()
        writer.write(b"POST /fail-health HTTP/1.0\r\ncontent-length: 0\r\n\r\n")
        await writer.drain()
        failed = await fleet.shard(lambda shard: shard.failures == 1, "failed once")
        assert failed.exit_code == 128 + signal.SIGTERM
        event = await asyncio.to_thread(
            agent.wait_event, "Shard is unresponsive; stopping it", SECONDS, after=mark
        )
        assert "unresponsive: 2 health probes failed in a row" in event["reason"]
        writer.close()
        restarted = await fleet.shard(
            lambda s: is_running(s) and s.generation > first.generation, "has restarted"
        )
        assert restarted.node_id == "gpu-1"
        async with fleet.hosts[0].operator() as stub:
            logs = await stub.GetLogs(
                fleet_pb2.GetLogsRequest(node_id="gpu-1", source=restarted.shard_id), timeout=SECONDS
            )
            assert any("POST /fail-health" in line for line in logs.lines)
            await stub.DeleteModel(fleet_pb2.DeleteModelRequest(name="m"), timeout=SECONDS)
            await eventually(lambda: not leader.term.shards.statuses, "drained, stopped and gone", SECONDS)
            logs = await stub.GetLogs(
                fleet_pb2.GetLogsRequest(node_id="gpu-1", source=restarted.shard_id), timeout=SECONDS
            )
            assert any("POST /drain" in line for line in logs.lines)


async def test_certificate_name_mismatch_fails_at_startup(fleet: FleetFixture, leader: FleetHost) -> None:
    wrong = fleet.config("gpu-2", certificate_of="gpu-1")
    with fleet.agent(wrong) as agent:
        assert agent.wait_exit(SECONDS) == 2
        assert "is not the certificate's name, 'gpu-1'" in agent.tail()


async def test_leader_from_another_ca_is_rejected(
    fleet: FleetFixture, leader: FleetHost, tmp_path: Path
) -> None:
    stranger = TestAuthority(tmp_path / "stranger").issue(Role.AGENT, "gpu-1")
    config = write_config(
        fleet.base / "gpu-1",
        "gpu-1",
        leader.api,
        **key_paths(stranger),
    )
    with fleet.agent(config) as agent:
        await asyncio.to_thread(agent.wait_event, "Cannot connect to the leader", SECONDS, after=START)
        assert "gpu-1" not in leader.term.inventory.nodes


async def test_stopping_the_agent_leaves_its_shards(fleet: FleetFixture, leader: FleetHost) -> None:
    with fleet.agent(fleet.config("gpu-1")) as agent:
        await apply(fleet, model())
        await fleet.shard(is_running, "runs")
        os.kill(agent.pid, signal.SIGTERM)
        assert agent.wait_exit(SECONDS) == 0
    records = [path.read_text() for path in fleet.base.glob("gpu-1/state/shards/*/state.json")]
    assert ['"phase": "running"' in record for record in records] == [True]
