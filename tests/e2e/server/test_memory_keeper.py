"""Nothing waits for the minutes that Linux needs to free a large memory tier.

A suspended keeper stands for that time.
"""

from __future__ import annotations

import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import akv_client
import psutil
import pytest

from akv.cli.local.process import suspend
from controlplane.base.memory_keeper import KEEPER_NAME, WAIT_EVENT, process_status
from controlplane.gateway.server_paths import ServerPaths, is_serving
from tests.support.addresses import free_port
from tests.support.akv_command import START_TIMEOUT, start_akv
from tests.support.blocks import MIB, count_hits, random_keys, region_buffers, store_blocks
from tests.support.dataplane import Dataplane, TestCard
from tests.support.procs import START, Program, descriptors, python_module, wait_until

pytestmark = pytest.mark.usefixtures("steady_memory")

TIER_BYTES = 300 * MIB
VALUE_BYTES = 4 * MIB
CONTAINER = ("unshare", "--pid", "--mount-proc", "--kill-child")
# Like a gateway whose keeper was killed too: its exit has begun, but its socket is still open.
EXITING_LISTENER = """
import ctypes, signal, socket, sys, threading
listener = socket.socket(socket.AF_UNIX)
listener.bind(sys.argv[1])
listener.listen()
threading.Thread(target=signal.pause).start()
ctypes.CDLL(None).pthread_exit(None)
"""


def serve_options(directory: Path) -> list[str]:
    return ["serve", f"--dir={directory}", "--capacity=64M", "--memory-tier=512M"]


@contextmanager
def ready(server: Program) -> Iterator[Program]:
    with server:
        server.wait_line("Ready.", START_TIMEOUT, after=START)
        yield server


def connect(directory: Path) -> akv_client.Client:
    return akv_client.connect(directory / "gateway.sock", namespace="test", immutable_values=True, timeout=60)


def fill_tier(directory: Path) -> None:
    with connect(directory) as client:
        values = region_buffers(client, 1, VALUE_BYTES)

        def store() -> bool:
            client.submit_put(random_keys(1), values, memory_only=True).result()
            return client.stats()["memory_tier_bytes"] >= TIER_BYTES

        wait_until(store, "the tier fills", START_TIMEOUT, every=0.005)


def find_keeper(server: Program) -> psutil.Process:
    for process in psutil.Process(server.pid).children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            if process.name() == KEEPER_NAME:
                return process
    raise AssertionError("no keeper runs")


def kill_dataplane(keeper: psutil.Process) -> None:
    dataplane = keeper.parent()
    assert dataplane is not None
    dataplane.kill()


@contextmanager
def suspended(process: psutil.Process) -> Iterator[None]:
    suspend(process.pid)
    try:
        yield
    finally:
        process.resume()


def resident_bytes(process: psutil.Process) -> int:
    status = process_status(process.pid)
    return status.resident_bytes if status else 0


def test_crash_is_noticed_and_repaired_before_the_tier_is_freed(short_path: Path) -> None:
    with ready(start_akv(*serve_options(short_path))) as server, connect(short_path) as client:
        blocks = store_blocks(client, 2)
        fill_tier(short_path)
        keeper = find_keeper(server)
        assert len(descriptors(keeper.pid)) == 2  # The dataplane's pidfd, and the fence.
        with suspended(keeper), socket.socket(socket.AF_UNIX) as probe:
            probe.settimeout(START_TIMEOUT)
            probe.connect(str(short_path / "gateway.sock"))
            kill_dataplane(keeper)
            with suppress(ConnectionResetError):
                assert probe.recv(1) == b""
            wait_until(lambda: count_hits(client, blocks) == 2, "a new dataplane serves", START_TIMEOUT)
            assert resident_bytes(keeper) >= TIER_BYTES
        wait_until(lambda: not resident_bytes(keeper), "the tier is freed")


def test_buffer_stays_busy_until_the_keeper_has_closed_the_queues(short_path: Path) -> None:
    with ready(start_akv(*serve_options(short_path))) as server, connect(short_path) as client:
        [buffer] = region_buffers(client, 1, MIB)
        blocks = store_blocks(client, 1)
        keeper = find_keeper(server)
        with suspended(keeper):
            suspend(keeper.ppid())

            def abandon_a_get() -> bool:
                client.get(random_keys(1), [buffer], timeout=0.5)
                return client.is_busy(buffer)

            wait_until(abandon_a_get, "the gateway owns the buffer")
            kill_dataplane(keeper)
            wait_until(lambda: count_hits(client, blocks), "a new dataplane serves", START_TIMEOUT)
            assert client.is_busy(buffer)
        wait_until(lambda: not client.is_busy(buffer), "the buffer is free")


def test_stop_shows_progress_and_lets_the_next_server_start(short_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{short_path}")
        systemd.settimeout(START_TIMEOUT)
        with ready(start_akv(*serve_options(short_path), NOTIFY_SOCKET=f"@{short_path}")) as server:
            assert systemd.recv(100) == b"READY=1"
            with connect(short_path) as client:
                blocks = store_blocks(client, 2)
            fill_tier(short_path)
            keeper = find_keeper(server)
            with suspended(keeper):
                server.send_signal(signal.SIGTERM)
                server.wait_line("Freeing the memory tier", START_TIMEOUT, after=START)
                assert systemd.recv(100).startswith(b"EXTEND_TIMEOUT_USEC=")
                assert resident_bytes(keeper) >= TIER_BYTES
                with ready(start_akv(*serve_options(short_path))) as successor, connect(short_path) as client:
                    assert count_hits(client, blocks) == 2
                    successor.kill()  # Its stop would wait for the suspended keeper too.
            assert server.wait_exit(START_TIMEOUT) == 0
            assert not resident_bytes(keeper)


def test_next_server_waits_for_one_that_stops(short_path: Path) -> None:
    with ready(start_akv(*serve_options(short_path))) as server:
        server.send_signal(signal.SIGTERM)
        wait_until(lambda: ServerPaths.inside(short_path).server_lock.stat().st_size, "it stops", every=0.001)
        server.suspend()
        with start_akv(*serve_options(short_path)) as successor:
            successor.wait_line("waiting for the previous server", START_TIMEOUT, after=START)
            server.send_signal(signal.SIGCONT)
            successor.wait_line("Ready.", START_TIMEOUT, after=START)
            with start_akv(*serve_options(short_path)) as third:
                assert third.wait_exit(START_TIMEOUT) == 2
            assert "waiting" not in third.read_log()


def test_next_server_waits_for_a_dataplane_that_exits(short_path: Path) -> None:
    paths = ServerPaths.inside(short_path)
    paths.bound_gateway_socket.parent.mkdir()
    paths.gateway_socket.symlink_to(paths.bound_gateway_socket.relative_to(short_path))
    with Program([sys.executable, "-c", EXITING_LISTENER, paths.bound_gateway_socket]) as previous:
        wait_until(lambda: psutil.Process(previous.pid).status() == psutil.STATUS_ZOMBIE, "its exit begins")
        assert not is_serving(paths)  # Otherwise `akv run` would start no server.
        with start_akv(*serve_options(short_path)) as server:
            server.wait_line(WAIT_EVENT, START_TIMEOUT, after=START)
            psutil.Process(previous.pid).kill()
            server.wait_line("Ready.", START_TIMEOUT, after=START)


@pytest.mark.root
def test_first_process_of_a_container_reaps_the_keeper(short_path: Path) -> None:
    with ready(Program([*CONTAINER, *python_module("akv.cli", *serve_options(short_path))])) as server:
        keeper = find_keeper(server)
        kill_dataplane(keeper)
        wait_until(lambda: not keeper.is_running(), "the keeper is reaped")
        server.kill()


@pytest.mark.root
def test_supervisor_of_a_container_shows_the_progress(short_path: Path) -> None:
    port = free_port("127.0.0.1")
    gateway = Dataplane(short_path, dataplane_probes=f"127.0.0.1:{port}", memory_tier_size=512 * MIB)
    supervisor = python_module("controlplane.apps.akv_supervisor", f"--probe-port={port}", "--")
    gateway.launcher = [*CONTAINER, *supervisor]
    with gateway:
        gateway.apply([TestCard("L0P0")])
        fill_tier(short_path)
        with suspended(find_keeper(gateway.running)):
            [first_process] = psutil.Process(gateway.running.pid).children()
            first_process.terminate()
            assert gateway.running.wait_event("Freeing the memory tier", after=START)["bytes"] >= TIER_BYTES
        assert gateway.running.wait_exit() == 0
