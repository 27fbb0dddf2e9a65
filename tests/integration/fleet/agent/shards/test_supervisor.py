"""Starting, draining and stopping real engine processes."""

from __future__ import annotations

import asyncio
import os
import signal
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from controlplane.fleet.agent.process_id import identify, is_running
from controlplane.fleet.agent.shards.state import Phase
from controlplane.fleet.agent.shards.supervisor import StartRejectedError, Supervisor
from tests.support.addresses import LoopbackNet
from tests.support.shards import engine_spec, get, log_text, post, run_supervisor, wait_phase, worker_of
from tests.support.waiting import eventually

pytestmark = [pytest.mark.usefixtures("quick_polls")]


async def test_a_shard_starts_serves_and_stops(shard_root: Path, loopback_net: LoopbackNet) -> None:
    spec = engine_spec(loopback_net, env={"PATH": "/usr/bin", "MODEL": "m"})
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(spec)
        shard = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        environment = (await get(spec, "/environment"))["environment"]
        assert environment["MODEL"] == "m"
        assert not [name for name in environment if name.startswith("AKV") and name != "AKV_SHARD_TOKEN"]
        await supervisor.stop("m-0-0")
        await wait_phase(supervisor, "m-0-0", Phase.STOPPED)
        assert shard.state is not None
        assert not psutil.pid_exists(shard.state.shim.pid), "no zombie is left"
        assert shard.status.exit_code == 128 + signal.SIGTERM
        assert "serving on" in shard.status.last_output


async def test_shard_is_starting_until_healthy(shard_root: Path, loopback_net: LoopbackNet) -> None:
    spec = engine_spec(loopback_net, "m-0-0", "--warm-up", "1")
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(spec)
        await eventually(lambda: supervisor.shards[0].engine is not None, "the engine runs", 30)
        assert supervisor.shards[0].status.phase is Phase.STARTING
        await wait_phase(supervisor, "m-0-0", Phase.RUNNING)


@pytest.mark.parametrize(
    ("path", "code", "word"), [("/crash", 41, "simulated crash"), ("/abort", 134, "POST /abort")]
)
async def test_crash_reports_exit_code_and_output(
    shard_root: Path, loopback_net: LoopbackNet, path: str, code: int, word: str
) -> None:
    spec = engine_spec(loopback_net)
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(spec)
        shard = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        await post(spec, path)
        await wait_phase(supervisor, "m-0-0", Phase.FAILED)
        assert shard.status.exit_code == code
        assert shard.status.error in {"exited unexpectedly with code 41", "killed by SIGABRT"}
        assert path == "/abort" or word in shard.status.last_output


async def test_missing_program_fails_the_shard(shard_root: Path, loopback_net: LoopbackNet) -> None:
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(engine_spec(loopback_net, argv=("/nowhere/engine",)))
        shard = await wait_phase(supervisor, "m-0-0", Phase.FAILED)
        assert "/nowhere/engine can't be started" in str(shard.status.error)


async def test_engine_ignoring_sigterm_is_killed_with_children(
    shard_root: Path, loopback_net: LoopbackNet
) -> None:
    spec = engine_spec(loopback_net, "m-0-0", "--ignore-term", "--spawn", stop_seconds=0.3)
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(spec)
        shard = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        worker = identify(await worker_of(shard))
        assert worker is not None
        await supervisor.stop("m-0-0")
        await wait_phase(supervisor, "m-0-0", Phase.STOPPED)
        await eventually(lambda: not is_running(worker), "the worker is gone")
        assert shard.status.exit_code == 128 + signal.SIGKILL


async def test_crash_kills_workers_in_other_sessions(shard_root: Path, loopback_net: LoopbackNet) -> None:
    spec = engine_spec(loopback_net, "m-0-0", "--spawn")
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(spec)
        shard = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        worker = identify(await worker_of(shard))
        await post(spec, "/crash")
        await wait_phase(supervisor, "m-0-0", Phase.FAILED)
        assert worker is not None
        await eventually(lambda: not is_running(worker), "the worker is gone")


async def test_engine_dies_with_its_shim(shard_root: Path, loopback_net: LoopbackNet) -> None:
    spec = engine_spec(loopback_net, "m-0-0", "--spawn")
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(spec)
        shard = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        assert shard.state is not None
        assert shard.engine is not None
        os.kill(shard.state.shim.pid, signal.SIGKILL)
        await wait_phase(supervisor, "m-0-0", Phase.FAILED)
        assert "shim was killed" in str(shard.status.error)
        engine = shard.engine
        await eventually(lambda: not is_running(engine), "the engine is gone", 30)


async def test_a_suspended_shim_can_be_stopped(
    shard_root: Path, loopback_net: LoopbackNet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controlplane.fleet.agent.shards.shard.SHIM_MARGIN", 0.5)
    spec = engine_spec(loopback_net, stop_seconds=0.2)
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(spec)
        shard = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        assert shard.state is not None
        os.kill(shard.state.shim.pid, signal.SIGSTOP)
        await supervisor.stop("m-0-0")
        await wait_phase(supervisor, "m-0-0", Phase.STOPPED)
        engine = shard.engine
        assert engine is not None
        await eventually(lambda: not is_running(engine), "the engine is gone")


async def test_http_drain_lets_requests_finish(shard_root: Path, loopback_net: LoopbackNet) -> None:
    spec = engine_spec(loopback_net, drain_path="/drain")
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(spec)
        shard = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        request = asyncio.create_task(post(spec, "/v1/completions?seconds=1"))
        await eventually(lambda: "in progress" in log_text(shard), "the request starts")
        await supervisor.drain("m-0-0", 0, 60.0)
        assert shard.status.phase is Phase.DRAINING
        assert await request == 200
        await wait_phase(supervisor, "m-0-0", Phase.STOPPED)
        assert "POST /drain" in shard.status.last_output


async def test_default_drain_waits_for_connections(shard_root: Path, loopback_net: LoopbackNet) -> None:
    spec = engine_spec(loopback_net)
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(spec)
        await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        _, writer = await asyncio.open_connection(spec.address, spec.port)
        await supervisor.drain("m-0-0", 0, 60.0)
        await asyncio.sleep(0.5)
        assert supervisor.shards[0].status.phase is Phase.DRAINING
        writer.close()
        await wait_phase(supervisor, "m-0-0", Phase.STOPPED)


async def test_drain_deadline_survives_agent_restart(shard_root: Path, loopback_net: LoopbackNet) -> None:
    script = "trap '' USR1; echo trapped; sleep 600"
    spec = engine_spec(loopback_net, drain_signal="SIGUSR1", argv=("/bin/sh", "-c", script), health_path="")
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(spec)
        shard = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        await eventually(lambda: "trapped" in log_text(shard), "the engine ignores the signal")
        await supervisor.drain("m-0-0", 0, 2.0)
    async with run_supervisor(shard_root) as supervisor:
        assert supervisor.shards[0].status.phase is Phase.DRAINING
        await wait_phase(supervisor, "m-0-0", Phase.STOPPED)


async def test_signal_drain_waits_for_exit(shard_root: Path, loopback_net: LoopbackNet) -> None:
    script = "trap 'echo drained; exit 0' USR1; echo trapped; while :; do sleep 0.1; done"
    spec = engine_spec(loopback_net, drain_signal="SIGUSR1", argv=("/bin/sh", "-c", script), health_path="")
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(spec)
        shard = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        await eventually(lambda: "trapped" in log_text(shard), "the engine handles the signal")
        await supervisor.drain("m-0-0", 0, 60.0)
        await wait_phase(supervisor, "m-0-0", Phase.STOPPED)
        assert shard.status.exit_code == 0
        assert shard.status.last_output == "trapped\ndrained"


async def test_duplicate_and_stale_commands(shard_root: Path, loopback_net: LoopbackNet) -> None:
    spec = engine_spec(loopback_net, generation=5)
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(spec)
        shard = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        await supervisor.start(spec)
        assert supervisor.shards == [shard]
        with pytest.raises(StartRejectedError, match="older than 5"):
            await supervisor.start(replace(spec, generation=4))
        with pytest.raises(StartRejectedError, match="stop it first"):
            await supervisor.start(replace(spec, generation=6))
        await supervisor.stop("m-0-0", generation=4)
        await supervisor.stop("unknown")
        assert shard.status.phase is Phase.RUNNING
        await supervisor.stop("m-0-0", generation=5)
        await supervisor.stop("m-0-0", generation=5)
        await wait_phase(supervisor, "m-0-0", Phase.STOPPED)
        await supervisor.start(replace(spec, generation=6))
        await wait_phase(supervisor, "m-0-0", Phase.RUNNING)


async def test_gpu_and_port_conflicts_are_rejected(shard_root: Path, loopback_net: LoopbackNet) -> None:
    first = engine_spec(loopback_net, gpu_uuids=("GPU-1", "GPU-2"))
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(first)
        with pytest.raises(StartRejectedError, match="GPU-2 is used by shard m-0-0"):
            await supervisor.start(engine_spec(loopback_net, "m-1-0", gpu_uuids=("GPU-2",)))
        with pytest.raises(StartRejectedError, match=f"port {first.port} is used"):
            await supervisor.start(replace(engine_spec(loopback_net, "m-1-0"), port=first.port))


async def test_stop_during_startup(shard_root: Path, loopback_net: LoopbackNet) -> None:
    spec = engine_spec(loopback_net, "m-0-0", "--warm-up", "600")
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(spec)
        await supervisor.stop("m-0-0")
        await wait_phase(supervisor, "m-0-0", Phase.STOPPED)


async def test_output_flood_is_bounded_and_does_not_block_stop(
    shard_root: Path, loopback_net: LoopbackNet
) -> None:
    flood = ("/bin/sh", "-c", "exec tr '\\0' x < /dev/zero")
    spec = engine_spec(
        loopback_net, argv=flood, health_path="", stop_seconds=60.0, log_bytes=1 << 16, log_files=2
    )
    async with run_supervisor(shard_root) as supervisor:
        await supervisor.start(spec)
        shard = await wait_phase(supervisor, "m-0-0", Phase.RUNNING)
        await eventually(lambda: shard.directory.log.with_name("output.log.1").exists(), "the log rotates")
        await supervisor.stop("m-0-0")
        await wait_phase(supervisor, "m-0-0", Phase.STOPPED)
        assert shard.status.exit_code == 128 + signal.SIGTERM
        kept = sum(path.stat().st_size for path in shard.directory.path.glob("output.log*"))
        assert 0 < kept <= 2 << 16
        assert set(shard.status.last_output) == {"x"}


async def test_concurrent_commands_run_in_order(shard_root: Path, loopback_net: LoopbackNet) -> None:
    events: list[tuple[str, int]] = []
    supervisor = Supervisor(
        shard_root, lambda shard: events.append((shard.spec.shard_id, shard.spec.generation))
    )
    await supervisor.adopt()
    specs = [engine_spec(loopback_net, name, "--warm-up", "600", gpu_uuids=("GPU-1",)) for name in ("a", "b")]
    try:
        starts = [asyncio.create_task(supervisor.start(spec)) for spec in specs]
        await asyncio.sleep(0)
        stop = asyncio.create_task(supervisor.stop("a", generation=1))
        first, second = await asyncio.gather(*starts, return_exceptions=True)
        assert first is None
        assert isinstance(second, StartRejectedError)
        assert await stop, "stop() finds the starting shard"
        await wait_phase(supervisor, "a", Phase.STOPPED)
        await supervisor.start(replace(specs[0], generation=2))
        events.clear()
        with pytest.raises(StartRejectedError, match="generation 2 is still running"):
            await supervisor.start(replace(specs[0], generation=3))
        assert events == [("a", 2)], "the running generation is reported again"
    finally:
        await supervisor.close()
