"""Adoption of running shards after an agent restart."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import sys
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from controlplane.fleet.agent.process_id import identify, is_running
from controlplane.fleet.agent.shards.probes import ProbeConfig
from controlplane.fleet.agent.shards.state import SPEC, STATE, Phase
from tests.support.addresses import LoopbackNet
from tests.support.paths import REPO_ROOT
from tests.support.shards import engine_spec, get, log_text, post, run_supervisor, wait_phase
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("quick_polls")


async def test_shard_survives_agent_restart(shard_root: Path, loopback_net: LoopbackNet) -> None:
    spec = engine_spec(loopback_net, "m-0-0", log_bytes=64 * 1024, log_files=3)
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(spec)
        pid = (await wait_phase(supervisor, "m-0-0", Phase.RUNNING)).engine
    assert pid is not None
    assert is_running(pid)
    # More than a pipe holds, so the shim must copy and rotate it while no agent runs.
    assert await post(spec, "/log?lines=2000") == 200
    await get(spec, "/environment")
    async with run_supervisor(shard_root) as supervisor:
        shard = supervisor.find("m-0-0")
        assert shard is not None
        assert shard.status.phase is Phase.RUNNING
        assert shard.engine == pid
        assert shard.directory.shim_alive()
        assert shard.directory.lock() is None
        await eventually(lambda: "GET /environment" in log_text(shard), "the request is in the log", 30)
        await post(spec, "/crash")
        await wait_phase(supervisor, "m-0-0", Phase.FAILED)
        assert shard.status.exit_code == 41
    assert sorted(path.name for path in shard.directory.path.glob("output.log*")) == [
        "output.log",
        "output.log.1",
        "output.log.2",
    ]


async def test_exit_during_agent_downtime_is_recorded(shard_root: Path, loopback_net: LoopbackNet) -> None:
    spec = engine_spec(loopback_net)
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(spec)
        await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
    await post(spec, "/crash")
    async with run_supervisor(shard_root) as supervisor:
        shard = await wait_phase(supervisor, "m-0-0", Phase.FAILED)
        assert shard.status.exit_code == 41
        assert not shard.intent.exit_reported


async def test_liveness_probe_stops_hung_engines_but_not_slow_ones(
    shard_root: Path, loopback_net: LoopbackNet
) -> None:
    hung, sick = engine_spec(loopback_net), engine_spec(loopback_net, "m-1-0")
    hung = replace(hung, stop_seconds=0.2)  # a suspended process ignores SIGTERM
    async with run_supervisor(shard_root, ProbeConfig(interval=0.1, deadline=60.0, misses=3)) as supervisor:
        await supervisor.start(hung)
        await supervisor.start(sick)
        shard = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        await wait_phase(supervisor, "m-1-0", Phase.RUNNING)
        assert shard.engine is not None
        os.kill(shard.engine.pid, signal.SIGSTOP)
        await asyncio.sleep(0.5)
        os.kill(shard.engine.pid, signal.SIGCONT)
        probes = log_text(shard).count("GET /health")
        await eventually(lambda: log_text(shard).count("GET /health") > probes + 3, "probing continues")
        assert shard.status.phase is Phase.RUNNING
        assert await post(sick, "/fail-health") == 200
        other = await wait_phase(supervisor, "m-1-0", Phase.FAILED)
        assert str(other.status.error).startswith("unresponsive: 3 health probes failed in a row")
        assert str(other.status.error).endswith("last error: HTTP status 500")
        assert other.status.exit_code == 128 + signal.SIGTERM
        assert "serving on" in other.status.last_output
        os.kill(shard.engine.pid, signal.SIGSTOP)
    async with run_supervisor(shard_root, ProbeConfig(interval=0.1, deadline=0.3, misses=3)) as supervisor:
        shard = await wait_phase(supervisor, "m-0-0", Phase.FAILED)  # probing continues after adoption
        assert str(shard.status.error).endswith("last error: no response within 0.3 s")
        assert shard.status.exit_code == 128 + signal.SIGKILL
    async with run_supervisor(shard_root) as supervisor:
        again = await wait_phase(supervisor, "m-0-0", Phase.FAILED)
        assert again.status == shard.status


@pytest.mark.parametrize("damage", [b"\xff\x00", b'{"phase": "running"}'], ids=["no JSON", "invalid"])
async def test_corrupt_shim_state_does_not_prevent_adoption(
    shard_root: Path, loopback_net: LoopbackNet, damage: bytes
) -> None:
    spec = engine_spec(loopback_net)
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(spec)
        shard = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
    (shard.directory.path / STATE).write_bytes(damage)
    async with run_supervisor(shard_root) as supervisor:
        again = supervisor.find("m-0-0")
        assert again is not None
        assert again.status.phase is Phase.RUNNING
        await supervisor.stop("m-0-0")
        await wait_phase(supervisor, "m-0-0", Phase.STOPPED)


@pytest.mark.parametrize("damage", [b"", b'{"token": "x", "spec": {"argv": 3}}'], ids=["no JSON", "invalid"])
async def test_corrupt_spec_stops_and_quarantines_the_shard(
    shard_root: Path, loopback_net: LoopbackNet, damage: bytes
) -> None:
    spec = engine_spec(loopback_net)
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(spec)
        shard = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        engine = shard.engine
    (shard.directory.path / SPEC).write_bytes(damage)
    async with run_supervisor(shard_root) as supervisor:
        assert supervisor.shards == []
        assert engine is not None
        await eventually(lambda: not is_running(engine), "the engine is killed", 30)
        assert "spec is corrupt" in supervisor.problems[0]
        await supervisor.start(engine_spec(loopback_net))
        await wait_phase(supervisor, "m-0-0", Phase.RUNNING)


async def test_a_reused_pid_is_never_signalled(shard_root: Path, loopback_net: LoopbackNet) -> None:
    """The state file is from an earlier boot, and its PID now belongs to another process."""
    spec = engine_spec(loopback_net)
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(spec)
        shard = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        await supervisor.stop("m-0-0")
        await wait_phase(supervisor, "m-0-0", Phase.STOPPED)
    bystander = await asyncio.create_subprocess_exec("/bin/sleep", "600")
    try:
        state = shard.state
        assert state is not None
        bystander_id = identify(bystander.pid)
        assert bystander_id is not None
        stolen = replace(bystander_id, boot_id="another boot")
        forged = replace(state, phase="running", exit=None, shim=stolen, engine=stolen)
        shard.directory.write_state(forged)
        async with run_supervisor(shard_root) as supervisor:
            again = await wait_phase(supervisor, "m-0-0", Phase.STOPPED)
            assert again.status.exit_code is None
        assert is_running(bystander_id)
    finally:
        bystander.kill()
        await bystander.wait()


async def test_unknown_state_fields_are_ignored(shard_root: Path, loopback_net: LoopbackNet) -> None:
    spec = engine_spec(loopback_net)
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(spec)
        shard = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
    for name, key in ((SPEC, "spec"), (STATE, "engine")):
        path = shard.directory.path / name
        document = json.loads(path.read_text())
        document["added"] = document[key]["added"] = {"later": 1}
        path.write_text(json.dumps(document))
    async with run_supervisor(shard_root) as supervisor:
        again = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        assert again.engine == shard.engine


async def test_shim_survives_deletion_of_its_source_files(
    shard_root: Path, loopback_net: LoopbackNet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = engine_spec(loopback_net, "m-0-0", "--spawn", log_bytes=4096, log_files=2)
    installed = tmp_path / "installed"
    for package in ("akv", "controlplane"):
        shutil.copytree(REPO_ROOT / package, installed / package)
    python = tmp_path / "python"
    path = f"{installed}:{Path(psutil.__file__).parents[1]}"
    # -S hides the real installation
    python.write_text(f'#!/bin/sh\nPYTHONPATH={path} exec {sys.executable} -S "$@"\n')
    python.chmod(0o755)
    async with run_supervisor(shard_root) as supervisor:
        with monkeypatch.context() as patch:
            patch.setattr(sys, "executable", str(python))
            await supervisor.start(spec)
            shard = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
    assert shard.state is not None
    assert str(installed) in psutil.Process(shard.state.shim.pid).environ()["PYTHONPATH"]
    shutil.rmtree(installed)
    async with run_supervisor(shard_root) as supervisor:
        again = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        assert again.engine == shard.engine
        for _ in range(3):  # forces a rotation
            await get(spec, f"/environment?{'x' * 3000}")
        await eventually((again.directory.path / "output.log.1").exists, "the log is rotated")
        await post(spec, "/crash")
        await wait_phase(supervisor, "m-0-0", Phase.FAILED)
        assert again.status.exit_code == 41
        assert "simulated crash" in again.status.last_output


async def test_pending_liveness_stop_resumes_with_probes_disabled(
    shard_root: Path, loopback_net: LoopbackNet
) -> None:
    """The previous agent exited after recording the liveness failure but before signalling the shim."""
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(engine_spec(loopback_net))
        shard = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
    shard.directory.write_intent(replace(shard.directory.intent(), unresponsive="unresponsive: 3"))
    async with run_supervisor(shard_root, ProbeConfig(misses=0)) as supervisor:
        again = await wait_phase(supervisor, "m-0-0", Phase.FAILED)
        assert again.status.error == "unresponsive: 3"
        assert again.status.exit_code == 128 + signal.SIGTERM
