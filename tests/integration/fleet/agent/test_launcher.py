"""Shard starts that are waiting for a weights download when the agent restarts."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from akv.v1 import agent_pb2 as pb
from controlplane.base.files import claim_directory
from controlplane.fleet.agent.weights import fetch as fetch_module
from tests.support.addresses import LoopbackNet, free_port
from tests.support.agent_leader import Leader, Stream, run_leader
from tests.support.agents import agent, write_config
from tests.support.shards import ENGINE
from tests.support.waiting import eventually
from tests.support.weights_store import DATA, Store, digest, weights_store


@pytest.fixture
def store() -> Iterator[Store]:
    with weights_store() as server:
        yield server


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetch_module, "FIRST_RETRY", 0.01)


def config(agent_folder: Path, leader: Leader | str) -> Path:
    (agent_folder / "weights").mkdir(exist_ok=True)
    hosts = leader if isinstance(leader, str) else leader.address
    return write_config(agent_folder, "gpu-1", hosts, weight_roots=[{"path": str(agent_folder / "weights")}])


def start_request(store: Store) -> pb.StartShard:
    return pb.StartShard(
        request_id="start",
        shard_id="m-0-0",
        replica_id="m/0",
        generation=7,
        engine="process",
        arguments=[sys.executable, str(ENGINE), "--host", "{address}", "--port", "{port}"],
        health_path="/health",
        weights=store.url + digest(),
        stop_grace_seconds=5,
    )


async def start_stalled_download(stream: Stream, store: Store) -> None:
    """Start a shard whose download stalls halfway."""
    store.open.clear()
    stream.send(start_shard=start_request(store))
    response = await stream.wait("command_response")
    assert response.error == ""
    progress = await stream.wait("shard_progress")
    assert (progress.shard_id, progress.bytes_total) == ("m-0-0", len(DATA))


async def test_download_resumes_after_agent_restart(
    agent_folder: Path, store: Store, loopback_net: LoopbackNet
) -> None:
    async with run_leader(loopback_net.host(1)) as leader:
        path = config(agent_folder, leader)
        async with agent(path):
            await start_stalled_download(await leader.stream(), store)
        [record] = (agent_folder / "state" / "waiting").iterdir()
        assert record.stat().st_mode & 0o777 == 0o600
        async with agent(path):
            stream = await leader.stream(1)
            [shard] = stream.register.running_shards
            assert (shard.shard_id, shard.generation, shard.replica_id) == ("m-0-0", 7, "m/0")
            assert (shard.state, shard.age_seconds >= 0) == (pb.SHARD_STATE_STARTING, True)
            store.open.set()
            running = await stream.event(pb.SHARD_STATE_RUNNING)
            assert (running.generation, running.port) == (7, shard.port)
            await eventually(lambda: not record.exists(), "its record is gone")
    resumed = store.ranges[-1]
    assert resumed is not None
    assert 0 < int(resumed.removeprefix("bytes=").rstrip("-")) <= 1 << 20
    [fetched] = (agent_folder / "weights").rglob("tiny.gguf")
    assert fetched.read_bytes() == DATA


async def test_stopped_start_is_not_resumed(
    agent_folder: Path, store: Store, loopback_net: LoopbackNet
) -> None:
    async with run_leader(loopback_net.host(1)) as leader:
        path = config(agent_folder, leader)
        async with agent(path):
            stream = await leader.stream()
            await start_stalled_download(stream, store)
            stream.send(stop_shard=pb.StopShard(request_id="stop", shard_id="m-0-0"))
            await stream.event(pb.SHARD_STATE_STOPPED)
        async with agent(path):
            assert not (await leader.stream(1)).register.running_shards
    assert list((agent_folder / "state" / "waiting").iterdir()) == []


async def test_download_failure_is_reported_after_reconnect(
    agent_folder: Path, store: Store, loopback_net: LoopbackNet
) -> None:
    port = free_port(loopback_net.host(1))
    async with agent(config(agent_folder, f"{loopback_net.host(1)}:{port}")) as running:
        async with run_leader(loopback_net.host(1), port=port) as leader:
            await start_stalled_download(await leader.stream(), store)
        store.status, store.cut = 404, True
        store.open.set()
        await eventually(lambda: not running._launcher.waiting, "the download fails", 30)
        async with run_leader(loopback_net.host(1), port=port) as leader:
            event = await (await leader.stream()).event(pb.SHARD_STATE_FAILED)
            assert (event.shard_id, event.generation) == ("m-0-0", 7)
            assert "HTTP status 404" in event.error
    assert list((agent_folder / "state" / "waiting").iterdir()) == []


@pytest.mark.parametrize("damage", ["{", "[]", "{}", '{"spec": {}}', "null", '{"spec": 3, "source": 4}'])
async def test_corrupt_record_is_discarded(
    agent_folder: Path, store: Store, loopback_net: LoopbackNet, damage: str
) -> None:
    waiting = agent_folder / "state" / "waiting"
    claim_directory(waiting.parent, "state_dir")
    waiting.mkdir()
    (waiting / "m-0-0.json").write_text(damage)
    (waiting / "other.txt").write_text("not ours")
    async with run_leader(loopback_net.host(1)) as leader, agent(config(agent_folder, leader)):
        assert not (await leader.stream()).register.running_shards
    assert [path.name for path in waiting.iterdir()] == ["other.txt"]


async def test_resumed_start_fails_without_a_weight_root(
    agent_folder: Path, store: Store, loopback_net: LoopbackNet
) -> None:
    async with run_leader(loopback_net.host(1)) as leader:
        async with agent(config(agent_folder, leader)):
            await start_stalled_download(await leader.stream(), store)
        path = write_config(agent_folder, "gpu-1", leader.address)  # without a root
        record = agent_folder / "state" / "waiting" / "m-0-0.json"
        assert json.loads(record.read_text())["source"].startswith("http://127.0.0.1")
        async with agent(path):
            event = await (await leader.stream(1)).event(pb.SHARD_STATE_FAILED)
            assert "add a non-shared directory" in event.error
        assert not record.exists()
