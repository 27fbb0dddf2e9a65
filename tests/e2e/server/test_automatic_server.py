"""The server that `akv run` starts, in an ordinary user's default directory."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import akv_client
import psutil
import pytest

from controlplane.gateway.server_paths import is_serving
from controlplane.server.automatic import watcher
from controlplane.server.automatic.protocol import has_engines
from tests.support.akv_command import START_TIMEOUT
from tests.support.blocks import count_hits, store_blocks
from tests.support.ordinary_user import ENGINE, JOB, SMALL, User
from tests.support.procs import START, mark_logs, wait_until

# Leaves a child behind, as a killed vLLM does.
FORKING_JOB = """
import os, signal
if child := os.fork():
    print("forked", child, flush=True)
signal.pause()
"""
# Closing the descriptors drops every lock of the process, as exec does with POSIX locks under gVisor.
CLOSING_JOB = """
import os, signal
os.closerange(3, 1024)
print("closed", flush=True)
signal.pause()
"""


@pytest.fixture
def user(short_path: Path) -> Iterator[User]:
    with ExitStack() as stack:
        user = User(short_path, stack)
        yield user
    user.wait_for_no_process()


@pytest.mark.gate
def test_next_script_finds_the_blocks_on_the_saved_drive(user: User) -> None:
    drive = user.drive("nvme")
    first = user.run("run", "--drive", drive, SMALL, sys.executable, "-c", JOB)
    assert (first.returncode, first.stdout) == (3, "miss\n"), first.stderr
    assert f"the cache is in {drive}/akv.card, and may take up to 64 MiB" in first.stderr
    assert "akv: memory: up to " in first.stderr

    # The second run starts while the first server is still stopping.
    second = user.run("run", sys.executable, "-c", JOB)
    assert (second.returncode, second.stdout) == (3, "hit\n"), second.stderr
    assert list(user.home.rglob("akv.card")) == [drive / "akv.card"]


@pytest.mark.gate
def test_explicit_server_takes_over_and_the_engine_reconnects(user: User) -> None:
    engine = user.start_engine(SMALL)
    drive = user.drive("nvme")
    with akv_client.connect(user.paths.gateway_socket, namespace="test", timeout=60) as client:
        mark = mark_logs()
        server = user.start("serve", drive, SMALL)
        server.wait_line("Ready", START_TIMEOUT, after=START)
        wait_until(lambda: client.put([b"k" * 32], [b"v"]) == [akv_client.Status.OK], "a store")
    engine.wait_line("takes over", after=mark)
    assert not user.automatic_servers()
    assert list(user.home.rglob("akv.card")) == [drive / "akv.card"]

    engine.send_signal(signal.SIGTERM)
    assert engine.wait_exit() == 7
    assert user.run("serve").returncode == 2
    assert is_serving(user.paths)


@pytest.mark.gate
def test_eight_engines_share_one_server_until_the_last_is_killed(user: User) -> None:
    engines = [user.start("run", SMALL, *ENGINE) for _ in range(8)]
    for engine in engines:
        assert engine.wait_event("started", START_TIMEOUT, after=START)["socket"] == str(
            user.paths.gateway_socket
        )
    [server] = user.automatic_servers()
    [starter] = [engine for engine in engines if "the cache is in" in engine.read_log()]
    assert json.loads(user.run("status", "--json", "--timeout=60").stdout)["cards"]

    last = next(engine for engine in engines if engine is not starter)
    for engine in engines:
        if engine is not last:
            engine.kill()
    [card] = [process for process in server.children() if process.name() == "akv-softcard"]
    mark = mark_logs()
    card.kill()
    last.wait_line("Process is down", after=mark)
    assert user.automatic_servers() == [server]

    last.kill()
    user.wait_for_no_process()


def test_output_of_the_first_engine_ends_while_the_server_runs_on(user: User) -> None:
    first = user.start_engine(SMALL)
    user.start_engine()
    pipe = os.readlink(f"/proc/{first.pid}/fd/2")
    first.kill()

    def holds_pipe(process: psutil.Process) -> bool:
        return any(
            os.path.realpath(link).endswith(pipe) for link in Path(f"/proc/{process.pid}/fd").iterdir()
        )

    wait_until(lambda: not any(map(holds_pipe, user.processes())), "the pipe to be closed")
    assert is_serving(user.paths)


def test_child_of_a_killed_engine_does_not_keep_the_server(user: User) -> None:
    engine = user.start("run", SMALL, sys.executable, "-c", FORKING_JOB)
    child = psutil.Process(int(engine.wait_line("forked", START_TIMEOUT, after=START).split()[1]))
    try:
        engine.send_signal(signal.SIGKILL)
        wait_until(lambda: user.processes() == [child], "the server to stop", START_TIMEOUT)
    finally:
        child.kill()


def test_engine_that_loses_its_locks_keeps_the_server(user: User) -> None:
    engine = user.start("run", SMALL, sys.executable, "-c", CLOSING_JOB)
    engine.wait_line("closed", START_TIMEOUT, after=START)
    assert has_engines(user.paths.engines_lock)
    [server] = user.automatic_servers()
    assert user.run("run", sys.executable, "-c", JOB).stdout == "miss\n"
    assert user.automatic_servers() == [server]

    engine.send_signal(signal.SIGKILL)
    user.wait_for_no_process()


@pytest.mark.parametrize("victim", ["server", "supervisor"])
@pytest.mark.gate
def test_engine_outlives_the_server_and_keeps_the_next_one_running(user: User, victim: str) -> None:
    engine = user.start_engine(SMALL)
    with akv_client.connect(user.paths.gateway_socket, namespace="test", timeout=60) as client:
        blocks = store_blocks(client, 4)
        [server] = user.automatic_servers()
        mark = mark_logs()
        os.kill(server.pid if victim == "server" else server.ppid(), signal.SIGKILL)
        survivors = {engine.pid, *(process.pid for process in user.processes(watcher.__file__))}
        wait_until(lambda: {process.pid for process in user.processes()} == survivors, "the server to die")
        if victim == "server":
            engine.wait_line("the cache has stopped", after=mark)

        assert user.run("run", *ENGINE[:-1]).returncode == 0
        wait_until(lambda: count_hits(client, blocks) == len(blocks), "all blocks to hit")
    assert engine.running


def test_explicit_server_and_engines_may_start_at_once(user: User) -> None:
    drive = user.drive("nvme")
    engines = [user.start("run", SMALL, *ENGINE) for _ in range(2)]
    server = user.start("serve", drive, SMALL)
    server.wait_line("Ready", START_TIMEOUT, after=START)
    for engine in engines:
        assert engine.wait_event("started", START_TIMEOUT, after=START)["socket"] == str(
            user.paths.gateway_socket
        )
    assert not user.automatic_servers()
    assert list(user.home.rglob("akv.card")) == [drive / "akv.card"]


def test_advice_for_a_read_only_home_leads_to_a_cache(user: User) -> None:
    directory = user.drive("scratch")
    user.drive(".cache").chmod(0o555)
    refused = user.run("run", sys.executable, "-c", JOB)
    assert (refused.returncode, refused.stdout) == (2, "")
    assert "--dir DIR --drive DRIVE" in refused.stderr
    first = user.run("run", "--dir", directory, "--drive", directory, SMALL, sys.executable, "-c", JOB)
    assert first.stdout == "miss\n", first.stderr
    assert user.run("run", "--dir", directory, sys.executable, "-c", JOB).stdout == "hit\n"


def test_drive_must_be_that_of_the_running_server(user: User) -> None:
    drive = user.drive("nvme")
    (user.home / "link").symlink_to(drive)
    user.start_engine("--drive", drive, SMALL)
    assert user.run("run", "--drive", user.home / "link", *ENGINE[:-1]).returncode == 0

    other = user.drive("other")
    for options in (["--drive", other], ["--drive", drive, "--drive", other], ["--print-docker"]):
        refused = user.run("run", *options, *ENGINE[:-1])
        assert (refused.returncode, refused.stdout) == (2, "")
    assert not any(other.iterdir())


def test_engine_does_not_start_without_its_server(user: User) -> None:
    refused = user.run("run", "--drive", user.home / "typo", *ENGINE)
    assert (refused.returncode, refused.stdout) == (2, "")
    assert f"{user.home}/typo does not exist" in refused.stderr


def test_missing_saved_drive_is_an_error(user: User) -> None:
    drive = user.drive("job-1")
    assert user.run("run", "--drive", drive, SMALL, *ENGINE[:-1]).returncode == 0
    user.wait_for_no_process()
    drive.chmod(0)
    try:
        refused = user.run("run", *ENGINE)
    finally:
        drive.chmod(0o755)
    assert (refused.returncode, refused.stdout) == (2, "")
    assert str(drive) in refused.stderr


def test_slurm_job_needs_a_size_for_the_memory_tier(user: User) -> None:
    user.environment["SLURM_JOB_ID"] = "7"
    job = user.run("run", "--drive", user.drive("nvme"), SMALL, sys.executable, "-c", JOB)
    assert "akv: memory: off: Slurm" in job.stderr
    user.wait_for_no_process()

    # The new size needs no confirmation, and the drive keeps its block.
    engine = user.start_engine("--memory-tier=32M")
    assert "akv: memory: up to 32 MiB" in engine.read_log()
    same = user.run("run", "--memory-tier=32M", sys.executable, "-c", JOB)
    assert same.stdout == "hit\n"
    assert "--memory-tier" not in same.stderr
    other = user.run("run", "--memory-tier=off", sys.executable, "-c", JOB)
    assert "--memory-tier has no effect" in other.stderr
