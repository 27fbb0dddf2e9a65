"""The cache keeps serving, and says why, while a neighbour has used up the limit on threads."""

from __future__ import annotations

import io
import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout, suppress
from pathlib import Path

import akv_client
import psutil
import pytest
from akv_client import GetResult, Status

from tests.support.addresses import free_port
from tests.support.akv_command import START_TIMEOUT, run_akv, start_akv_as_nobody
from tests.support.blocks import MIB, assert_round_trip, random_keys, region_buffers
from tests.support.dataplane import Dataplane
from tests.support.pids_cgroup import PidsCgroup, pids_cgroup
from tests.support.procs import START, Program, mark_logs, python_module, wait_until
from tests.support.softcard import Card

pytestmark = pytest.mark.root

BLOCKS = 4
# The background work of a connector, some of which waits for further such work.
ENGINE = """
import signal
from akv_client.identity.background import run_in_background, start_executor
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
run_in_background(int).result()
executor = start_executor("copier", int)
print("started", flush=True)
signal.sigwait([signal.SIGUSR1])
nested = run_in_background(lambda: run_in_background(lambda: 1).result())
print("sum", nested.result() + executor.submit(lambda: 2).result(), flush=True)
"""


@pytest.fixture
def cgroup() -> Iterator[PidsCgroup]:
    with pids_cgroup() as group:
        yield group


def serve_options(directory: Path, tier: str = "64M") -> list[str]:
    return ["serve", f"--dir={directory}", "--capacity=64M", f"--memory-tier={tier}"]


def alarms(directory: Path) -> dict[str, str]:
    with redirect_stdout(io.StringIO()) as output:
        run_akv("status", "--json", f"--dir={directory}")
    return {alarm["name"]: json.dumps(alarm) for alarm in json.loads(output.getvalue())["alarms"]}


def assert_new_engine_is_served(directory: Path) -> None:
    """Store and read values that are large enough for local I/O, for which the kernel starts threads too."""
    with akv_client.connect(directory / "gateway.sock", namespace="test", timeout=60) as client:
        keys = random_keys(BLOCKS)
        sources = region_buffers(client, BLOCKS, MIB)
        targets = region_buffers(client, BLOCKS, MIB)
        for key, source in zip(keys, sources, strict=True):
            source[: len(key)] = key
        assert client.put(keys, sources) == [Status.OK] * BLOCKS
        assert client.get(keys, targets) == [GetResult(Status.OK, MIB)] * BLOCKS
        assert targets == sources
        assert_round_trip(client)


def child_named(server: Program, word: str) -> psutil.Process:
    for child in psutil.Process(server.pid).children():
        with suppress(psutil.NoSuchProcess):
            if word in " ".join(child.cmdline()[:4]):
                return child
    raise AssertionError(f"no {word} runs")


def maps_client_memory(process: psutil.Process) -> bool:
    return "/memfd:" in Path(f"/proc/{process.pid}/maps").read_text()


@pytest.mark.parametrize("tier", ["64M", "off"])
def test_server_serves_alarms_and_stops(cgroup: PidsCgroup, short_path: Path, tier: str) -> None:
    with Program([*cgroup.launcher, *python_module("akv.cli", *serve_options(short_path, tier))]) as server:
        server.wait_line("Ready.", START_TIMEOUT, after=START)
        children = psutil.Process(server.pid).children()
        dataplane = child_named(server, "dataplane")
        with cgroup.exhausted():
            server.wait_line("alarm=thread-limit", after=START)
            assert_new_engine_is_served(short_path)
            wait_until(lambda: not maps_client_memory(dataplane), "the gateway frees the engine's memory")

            # Concurrent calls make the server want more threads.
            status = python_module("akv.cli", "status", f"--dir={short_path}")
            with ThreadPoolExecutor(3) as pool:
                polls = pool.map(lambda _: subprocess.call(status, timeout=START_TIMEOUT), range(3))
            assert list(polls) == [1, 1, 1]
            found = alarms(short_path)
            assert found.keys() == {"thread-limit"}
            assert f"{cgroup.directory} has reached its pids.max of 1" in found["thread-limit"]
            assert "TasksMax" in found["thread-limit"]

            with Program([*cgroup.launcher, *status]) as inside:
                assert inside.wait_exit() == 3
            assert "pids.max" in inside.tail()

            assert psutil.Process(server.pid).children() == children
            server.send_signal(signal.SIGTERM)
            assert server.wait_exit(START_TIMEOUT) == 0
    assert "Traceback" not in server.read_log()
    assert "level=error" not in server.read_log()


def test_processes_restart_when_the_shortage_ends(cgroup: PidsCgroup, short_path: Path) -> None:
    with Program([*cgroup.launcher, *python_module("akv.cli", *serve_options(short_path))]) as server:
        server.wait_line("Ready.", START_TIMEOUT, after=START)
        with cgroup.exhausted():
            for word in ("dataplane", "akv-softcard"):
                child_named(server, word).kill()
            wait_until(
                lambda: "no thread or process" in alarms(short_path).get("gateway-down", ""),
                "a restart fails",
            )
            assert "thread-limit" in alarms(short_path)
        wait_until(lambda: not alarms(short_path), "the alarms end", START_TIMEOUT, every=0.5)
        assert_new_engine_is_served(short_path)


def test_limit_of_the_user(short_path: Path) -> None:
    short_path.chmod(0o755)
    with start_akv_as_nobody(*serve_options(short_path)) as server:
        server.wait_line("Ready.", START_TIMEOUT, after=START)
        root = psutil.Process(server.pid)
        for process in (root, *root.children()):
            if process.username() == "nobody":
                limit = ["prlimit", f"--pid={process.pid}", "--nproc=1:"]
                subprocess.run(limit, user="nobody", group=process.gids().real, check=True, timeout=60)
        assert "`ulimit -u` of 1" in server.wait_line("alarm=thread-limit", after=START)
        assert_new_engine_is_served(short_path)
        assert alarms(short_path).keys() == {"thread-limit"}
        server.send_signal(signal.SIGTERM)
        assert server.wait_exit(START_TIMEOUT) == 0


def test_connector_fails_no_engine(cgroup: PidsCgroup) -> None:
    with Program([*cgroup.launcher, sys.executable, "-c", ENGINE]) as engine:
        engine.wait_line("started", after=START)
        with cgroup.exhausted():
            mark = mark_logs()
            engine.send_signal(signal.SIGUSR1)
            engine.wait_line("sum 3", after=mark)
            assert engine.wait_exit() == 0


def test_gateway_of_a_pod_connects_to_a_new_card_and_stops(cgroup: PidsCgroup, short_path: Path) -> None:
    probe_port = free_port("127.0.0.1")
    card_port = free_port("127.0.0.1")
    nqn = "nqn.2024-01.io.akv.test:late"
    gateway = Dataplane(
        short_path,
        dataplane_probes=f"127.0.0.1:{probe_port}",
        storage_devices=[{"serial": "L0P0", "nqn": nqn, "traddr": "127.0.0.1", "trsvcid": card_port}],
        memory_tier_size=64 * MIB,
    )
    del gateway.settings["cluster_hostname"], gateway.settings["cluster_security"]
    supervisor = python_module("controlplane.apps.akv_supervisor", f"--probe-port={probe_port}", "--")
    gateway.launcher = [*cgroup.launcher, *supervisor]
    command = python_module("controlplane.apps.akv_control", "--config", gateway.config)
    with gateway, Program([*cgroup.launcher, *command]) as control:
        control.wait_event("Starting", after=START)
        with cgroup.exhausted(), Card(short_path / "card", "127.0.0.1", nqn=nqn, port=card_port):
            control.wait_event("Thread limit reached", after=START)
            gateway.wait_active({"L0P0"})
            assert_new_engine_is_served(short_path)
            assert control.stop() == 0
            assert gateway.running.stop() == 0
