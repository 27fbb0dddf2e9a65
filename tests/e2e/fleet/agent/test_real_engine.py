"""Installs and runs llama.cpp's server as a shard. Downloads 34 MB, so only `make lab` runs it."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import urllib.request
from collections.abc import AsyncIterator
from contextlib import closing
from dataclasses import dataclass, field
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from akv.v1 import agent_pb2 as pb
from akv.v1 import fleet_pb2
from controlplane.fleet.leader.inventory.nodes import FleetTimeouts
from tests.support.addresses import LoopbackNet
from tests.support.agents import write_config
from tests.support.etcd import EtcdCluster
from tests.support.fleet import FleetHost, leading
from tests.support.paths import REPO_ROOT
from tests.support.procs import Program, python_module
from tests.support.tiny_gguf import write_tiny_model
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.skipif("AKV_REAL_ENGINE" not in os.environ, reason="fetches 34 MB: run `make lab`"),
]
SECONDS = 120.0
VERSION = "2026.10.11549"
DIGEST = "c54e7d13520ecc989c63dc99d55de3065e2f343a91f43f053d16b5e62077c261"
SERVER = REPO_ROOT / "tests" / "support" / "llama_server.py"
TIMEOUTS = FleetTimeouts(heartbeat=0.3, suspect=5.0, lost=600.0, grace=30.0)


@dataclass
class FleetFixture:
    host: FleetHost
    config: Path
    agents: list[Program] = field(default_factory=list)

    def start_agent(self) -> Program:
        program = Program(python_module("controlplane.fleet.agent", "--config", str(self.config)))
        self.agents.append(program)
        return program

    async def until(self, state: pb.ShardState.ValueType, above: int = 0) -> fleet_pb2.Shard:
        """Wait for the shard to reach `state` with a generation greater than `above`."""
        seen: list[fleet_pb2.Shard] = []
        async with self.host.operator() as stub:
            for _ in range(int(SECONDS / 0.2)):
                response = await stub.ListShards(fleet_pb2.ListShardsRequest(), timeout=30)
                seen = list(response.shards)
                if seen and seen[0].state == state and seen[0].generation > above:
                    return seen[0]
                await asyncio.sleep(0.2)
        raise AssertionError(f"not {pb.ShardState.Name(state)} within {SECONDS} s: {seen}")

    async def complete(self, shard: fleet_pb2.Shard, tokens: int) -> dict[str, Any]:
        """Request a deterministic completion."""
        payload = {"prompt": "these are", "max_tokens": tokens, "temperature": 0, "seed": 1}
        request = urllib.request.Request(
            f"http://{shard.address}/v1/completions",
            data=json.dumps(payload).encode(),
            headers={"content-type": "application/json"},
        )

        def send_request() -> dict[str, Any]:
            with urllib.request.urlopen(request, timeout=SECONDS) as response:
                return dict(json.load(response))

        return await asyncio.to_thread(send_request)

    def engine_pid(self) -> int:
        state = self.config.parent / "state" / "shards" / "tiny-0-0" / "state.json"
        return int(json.loads(state.read_text())["engine"]["pid"])


@pytest_asyncio.fixture
async def fleet(
    etcd: EtcdCluster, agent_folder: Path, loopback_net: LoopbackNet
) -> AsyncIterator[FleetFixture]:
    weights = agent_folder / "weights"
    weights.mkdir()
    write_tiny_model(weights / "tiny.gguf")
    requirements = agent_folder / "llama.txt"
    requirements.write_text(f"xllamacpp=={{version}} --hash=sha256:{DIGEST}\n".replace("{version}", VERSION))
    llama = {
        "package": "xllamacpp",
        "requirement": "xllamacpp=={version}",
        "requirements": str(requirements),
        "command": ["{env}/bin/python", str(SERVER)],
        "probe": ["{env}/bin/python", "-c", "import xllamacpp"],
    }
    async with leading(etcd, timeouts=TIMEOUTS) as host:
        config = write_config(
            agent_folder,
            "node-1",
            host.api,
            address=loopback_net.host(1),
            engines={"llama": llama},
            weight_roots=[{"path": str(weights)}],
        )
        fixture = FleetFixture(host, config)
        yield fixture
        for program in fixture.agents:
            program.stop()


def model() -> fleet_pb2.Model:
    profile = fleet_pb2.Profile(
        name="cpu",
        engine="llama",
        engine_version=VERSION,
        arguments=["--model", "{model_path}", "--host", "{address}", "--port", "{port}"],
        weights="tiny.gguf",
        health_path="/health",
        memory_bytes=256 << 20,
        drain_seconds=60,
        stop_grace_seconds=10,
    )
    return fleet_pb2.Model(name="tiny", replicas=1, profiles=[profile])


async def test_an_engine_is_installed_serves_crashes_is_adopted_and_drained(fleet: FleetFixture) -> None:
    first = fleet.start_agent()
    async with fleet.host.operator() as stub:
        payload = [pb.DesiredEngine(engine="llama", version=VERSION)]
        await stub.SetEngines(fleet_pb2.SetEnginesRequest(engines=payload), timeout=30)
        await stub.ApplyModel(fleet_pb2.ApplyModelRequest(model=model()), timeout=30)
    running = await fleet.until(pb.SHARD_STATE_RUNNING)
    completion = await fleet.complete(running, 4)
    assert completion["usage"]["completion_tokens"] == 4

    os.kill(fleet.engine_pid(), signal.SIGSEGV)
    again = await fleet.until(pb.SHARD_STATE_RUNNING, above=running.generation)
    assert (again.failures, again.exit_code) == (1, 128 + signal.SIGSEGV)
    assert (await fleet.complete(again, 4))["choices"] == completion["choices"]

    pid = fleet.engine_pid()
    os.kill(first.pid, signal.SIGKILL)
    first.wait_exit(20)
    assert (await fleet.complete(again, 4))["choices"] == completion["choices"]
    node = fleet.host.term.inventory.nodes["node-1"]
    incarnation = node.sequence_filter.incarnation
    fleet.start_agent()
    await eventually(
        lambda: node.sequence_filter.incarnation > incarnation, "the new agent registers", SECONDS
    )
    adopted = await fleet.until(pb.SHARD_STATE_RUNNING)
    assert (adopted.generation, fleet.engine_pid()) == (again.generation, pid)

    # The request stays in flight until its body is sent, however fast the engine is.
    body = json.dumps({"prompt": "these are", "max_tokens": 200, "temperature": 0, "seed": 1}).encode()
    with closing(HTTPConnection(adopted.address, timeout=SECONDS)) as in_flight:
        headers = {"content-type": "application/json", "content-length": str(len(body))}
        await asyncio.to_thread(in_flight.request, "POST", "/v1/completions", None, headers)
        async with fleet.host.operator() as stub:
            await stub.ScaleModel(fleet_pb2.ScaleModelRequest(name="tiny", replicas=0), timeout=30)
        await fleet.until(pb.SHARD_STATE_DRAINING)
        in_flight.send(body)
        response = await asyncio.to_thread(lambda: json.load(in_flight.getresponse()))
    assert response["usage"]["completion_tokens"] == 200
    shards = fleet.host.term.shards.statuses
    await eventually(lambda: not shards, "the shard is removed", SECONDS)
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)
