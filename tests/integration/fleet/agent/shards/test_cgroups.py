"""Engines in real cgroups. Skipped where cgroup v2 is unavailable."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.fleet.agent.discovery.host import mount_points
from controlplane.fleet.agent.shards.state import Phase
from tests.support.addresses import LoopbackNet
from tests.support.shards import engine_spec, run_supervisor, wait_phase
from tests.support.waiting import eventually

pytestmark = [pytest.mark.usefixtures("quick_polls")]


@pytest.fixture
def cgroup() -> Iterator[Path]:
    mounts = (path for path, kind in mount_points(Path("/proc")).items() if kind == "cgroup2")
    mount = next(mounts, None)
    if mount is None:
        pytest.skip("no cgroup v2 is mounted here")
    path = mount / f"akv-test-{secrets.token_hex(4)}"
    try:
        path.mkdir()
    except OSError as error:
        pytest.skip(f"no cgroup can be made here: {error}")
    yield path
    path.rmdir()


async def test_engine_joins_cgroup_and_shim_stays_outside(
    shard_root: Path, loopback_net: LoopbackNet, cgroup: Path
) -> None:
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(engine_spec(loopback_net, "m-0-0", "--spawn", cgroup=str(cgroup)))
        shard = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        pids = (cgroup / "cgroup.procs").read_text().split()
        assert shard.engine is not None
        assert shard.state is not None
        assert str(shard.engine.pid) in pids
        assert len(pids) == 2
        assert str(shard.state.shim.pid) not in pids
        await supervisor.stop("m-0-0")
        await wait_phase(supervisor, "m-0-0", Phase.STOPPED)
        await eventually(lambda: (cgroup / "cgroup.procs").read_text() == "", "the cgroup is empty")


async def test_start_fails_if_cgroup_is_missing(shard_root: Path, loopback_net: LoopbackNet) -> None:
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(engine_spec(loopback_net, cgroup="/sys/fs/cgroup/not-there"))
        shard = await wait_phase(supervisor, "m-0-0", Phase.FAILED)
        assert "can't be started" in str(shard.status.error)
