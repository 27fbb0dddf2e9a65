"""Two akv-agent processes that claim one node."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from akv.v1 import agent_pb2 as pb
from akv.v1 import fleet_pb2
from controlplane.fleet.agent.process_id import ProcessId, is_running
from controlplane.fleet.agent.shards.state import ShardDir
from tests.support.agents import write_config
from tests.support.etcd import EtcdCluster
from tests.support.fleet import SECONDS, FleetHost, leading
from tests.support.fleet_steps import apply, model, plan_quickly, wait_shard
from tests.support.procs import Program, python_module
from tests.support.shards import kill_shards
from tests.support.waiting import eventually

StartAgent = Callable[[Path, FleetHost], Program]


@pytest.fixture
def start_agent() -> Iterator[StartAgent]:
    with ExitStack() as stack:

        def start(folder: Path, host: FleetHost) -> Program:
            config = write_config(folder, "gpu-1", host.api)
            stack.callback(kill_shards, folder / "state" / "shards")
            command = python_module("controlplane.fleet.agent", "--config", str(config))
            return stack.enter_context(Program(command, name=folder.name))

        yield start


async def running_engine(folder: Path, host: FleetHost) -> ProcessId:
    """Wait until the agent in `folder` runs the model's engine, and the leader knows it."""
    directory = ShardDir(folder / "state" / "shards" / "m-0-0")

    def engine() -> ProcessId | None:
        state = directory.state()
        return state.engine if state and state.engine and is_running(state.engine) else None

    await eventually(lambda: engine() is not None, f"{folder.name} runs the engine", SECONDS)
    await wait_shard(host, "m-0-0", pb.SHARD_STATE_RUNNING)
    process = engine()
    assert process is not None
    return process


async def test_displaced_agent_stops_its_engine(
    etcd: EtcdCluster, tmp_path: Path, start_agent: StartAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Threat model: an agent cannot keep its engines running after another agent registers with the same
    name, unless its code is modified.
    """
    plan_quickly(monkeypatch)
    a, b = tmp_path / "a", tmp_path / "b"
    arguments = [sys.executable, "-c", "import signal; signal.pause()"]
    async with leading(etcd) as host, host.operator() as stub:
        first = start_agent(a, host)
        await apply(host, model(engine="process", gpus=0, arguments=arguments, drain_seconds=0))
        on_a = await running_engine(a, host)

        start_agent(b, host)
        on_b = await running_engine(b, host)
        await eventually(lambda: not is_running(on_a), "the displaced agent stops its engine", SECONDS)
        assert [alarm.name for alarm in host.fleet.alarms()] == ["identity-conflict"]

        await asyncio.to_thread(first.stop)
        start_agent(a, host)  # a restart takes the node back
        on_a = await running_engine(a, host)
        await stub.DeleteModel(fleet_pb2.DeleteModelRequest(name="m"), timeout=SECONDS)
        await eventually(lambda: not (is_running(on_a) or is_running(on_b)), "no engine is left", SECONDS)
