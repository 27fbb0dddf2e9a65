"""Shard supervision and downloads on a full disk."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.fleet.agent.shards.state import Phase, ShardDir
from controlplane.fleet.agent.shards.supervisor import StartRejectedError
from controlplane.fleet.agent.weights.fetch import FetchError, fetch, parse_source
from tests.support.addresses import LoopbackNet
from tests.support.shards import engine_spec, get, kill_shards, post, run_supervisor, wait_phase
from tests.support.small_disk import Disk, small_disk
from tests.support.weights_store import digest, weights_store

pytestmark = pytest.mark.root


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    with small_disk(tmp_path / "disk", 4) as fixture:
        yield fixture
        kill_shards(fixture.path / "shards")


async def test_crash_records_exit_code_and_output(disk: Disk, loopback_net: LoopbackNet) -> None:
    spec = engine_spec(loopback_net)
    async with run_supervisor(disk.path / "shards") as supervisor:
        await supervisor.start(spec)
        await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        disk.fill()
        await post(spec, "/crash")
        shard = await wait_phase(supervisor, "m-0-0", Phase.FAILED)
        assert (shard.status.exit_code, shard.status.error) == (41, "exited unexpectedly with code 41")
        assert "fatal: simulated crash" in shard.status.last_output


async def test_graceful_stop_works(disk: Disk, loopback_net: LoopbackNet) -> None:
    async with run_supervisor(disk.path / "shards") as supervisor:
        await supervisor.start(engine_spec(loopback_net))
        await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        disk.fill()
        assert await supervisor.stop("m-0-0")
        shard = await wait_phase(supervisor, "m-0-0", Phase.STOPPED)
        assert shard.status.exit_code == 128 + signal.SIGTERM


async def test_engine_keeps_running_and_is_adopted(disk: Disk, loopback_net: LoopbackNet) -> None:
    spec = engine_spec(loopback_net)
    async with run_supervisor(disk.path / "shards") as supervisor:
        await supervisor.start(spec)
        await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        pid = (await get(spec, "/environment"))["pid"]
        disk.fill()
        for _ in range(200):  # each request logs a line
            await get(spec, "/environment")
    async with run_supervisor(disk.path / "shards") as supervisor:
        shard = supervisor.find("m-0-0")
        assert shard is not None
        assert (await get(spec, "/environment"))["pid"] == pid
        disk.free()
        await get(spec, "/environment")
        assert b"GET /environment" in ShardDir(disk.path / "shards" / "m-0-0").log.read_bytes()
        os.kill(pid, 0)


async def test_start_is_rejected_and_cleaned_up(disk: Disk, loopback_net: LoopbackNet) -> None:
    async with run_supervisor(disk.path / "shards") as supervisor:
        disk.fill()
        with pytest.raises(StartRejectedError, match="No space left on device"):
            await supervisor.start(engine_spec(loopback_net))
        assert supervisor.running == []
    async with run_supervisor(disk.path / "shards") as supervisor:
        assert supervisor.problems == []
        assert list((disk.path / "shards").iterdir()) == []
        disk.free()
        await supervisor.start(engine_spec(loopback_net))
        await wait_phase(supervisor, "m-0-0", Phase.RUNNING)


async def test_failed_download_frees_its_space(tmp_path: Path) -> None:
    with weights_store() as store, small_disk(tmp_path / "disk", 2) as disk:
        source = parse_source(store.url + digest(), disk.path)
        with pytest.raises(FetchError, match="No space left on device"):
            await fetch(source, lambda done, total: None)
        assert os.statvfs(disk.path).f_bavail > 400
        assert not source.path.exists()
