"""The log, the signals and the reloads of `akv serve`."""

from __future__ import annotations

import os
import pty
import re
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.request import urlopen

import akv_client
import psutil
import pytest

from tests.support.addresses import LoopbackNet
from tests.support.akv_command import START_TIMEOUT, processes_using, run_akv, start_akv
from tests.support.procs import (
    GUARD,
    START,
    Program,
    mark_logs,
    python_environment,
    python_module,
    wait_until,
)

# Runs `akv`, and signals its process group at the first audit event that contains a text.
SIGNAL_AT = """
import os, signal, sys
number, text = int(sys.argv.pop(1)), sys.argv.pop(1)
signal.signal(signal.SIGINT, signal.default_int_handler)
def hook(event, arguments):
    global text
    if text and event in ("import", "subprocess.Popen") and text in str(arguments[:2]):
        text = None
        os.killpg(0, number)
sys.addaudithook(hook)
from akv.cli.__main__ import start
start()
"""


def signalled_akv(number: int, moment: str, *arguments: str) -> Program:
    return Program([sys.executable, "-c", SIGNAL_AT, str(int(number)), moment, *arguments])


def serve(directory: Path) -> list[str]:
    return ["serve", f"--dir={directory}", "--capacity=16M"]


def wait_serving(directory: Path) -> None:
    def stores() -> bool:
        with akv_client.connect(directory / "gateway.sock", namespace="test") as client:
            return client.put(["key"], [b"value"]) == [akv_client.Status.OK]

    wait_until(stores, "a block is stored", START_TIMEOUT, every=0.5)


@contextmanager
def started_server(directory: Path, descriptor: int, *launcher: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a server with `descriptor` as its standard streams, and wait for its readiness as systemd does."""
    command = [*GUARD, *launcher, *python_module("akv.cli", *serve(directory))]
    environment = python_environment({"NOTIFY_SOCKET": f"@{directory}", "PYTHONUNBUFFERED": "1"})
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{directory}")
        systemd.settimeout(START_TIMEOUT)
        with subprocess.Popen(
            command, stdin=descriptor, stdout=descriptor, stderr=descriptor, env=environment
        ) as server:
            try:
                os.close(descriptor)
                assert systemd.recv(100) == b"READY=1"
                yield server
            finally:
                server.kill()


def dataplane_of(pid: int) -> psutil.Process:
    for child in psutil.Process(pid).children():
        with suppress(psutil.NoSuchProcess):  # The server also runs short commands.
            if "dataplane" in child.cmdline():
                return child
    raise AssertionError("no dataplane runs")


def test_log_and_metrics_after_an_early_sighup(short_path: Path) -> None:
    with signalled_akv(signal.SIGHUP, "typer", *serve(short_path)) as server:
        server.wait_line("Ready.", START_TIMEOUT, after=START)
        wait_serving(short_path)

        def scrape() -> str:
            with urlopen(server.wait_line("Metrics:", after=START).split()[1], timeout=60) as response:
                return str(response.read().decode())

        wait_until(lambda: "namespace_puts_total" in scrape(), "the namespace's metrics", every=0.5)
        assert not re.findall(r"(?m)^# HELP \S+ *(?:(?:See|Undescribed) .*)?$", scrape())
        server.send_signal(signal.SIGTERM)
        assert server.wait_exit() == 0
    lines = [line for line in server.lines if line.startswith("time=")]
    events = [dict(field.split("=", 1) for field in shlex.split(line)) for line in lines]
    card = "card " + server.wait_line("Card:", after=START).split()[1]
    assert {event["program"] for event in events} >= {"akv", "akv-dataplane", card}
    warnings = {event["event"] for event in events if event["level"] != "info"}
    assert warnings <= {"Descriptor limit is low"}
    assert not re.findall("cluster|slot|election|{", server.read_log())


@pytest.mark.parametrize(
    ("number", "moment"),
    [
        (signal.SIGINT, "typer"),
        (signal.SIGTERM, "typer"),
        (signal.SIGINT, "akv-softcard', 'inspect"),
        (signal.SIGINT, "'-m', 'dataplane'"),
    ],
)
def test_a_stop_during_the_start_is_clean(short_path: Path, number: int, moment: str) -> None:
    with signalled_akv(number, moment, *serve(short_path)) as server:
        assert server.wait_exit(START_TIMEOUT) == 0
    assert not re.findall("Traceback|level=(?:warning|error)", server.read_log())
    wait_until(lambda: not processes_using(short_path), "no process is left")


def test_an_early_ctrl_c_ends_another_command_silently() -> None:
    with signalled_akv(signal.SIGINT, "typer", "stats") as command:
        assert command.wait_exit() == -signal.SIGINT
    assert not command.lines


@pytest.mark.parametrize("nohup", [False, True])
def test_closing_the_terminal_stops_the_server_except_under_nohup(short_path: Path, nohup: bool) -> None:
    window, terminal = pty.openpty()
    launcher = ["setsid", "--ctty", "env", "--ignore-signal=HUP" if nohup else "--default-signal=HUP"]
    with started_server(short_path, terminal, *launcher) as server:
        os.close(window)
        if nohup:
            dataplane_of(server.pid).kill()
            wait_serving(short_path)
            server.terminate()
        assert server.wait(START_TIMEOUT) == 0


@pytest.mark.parametrize("reader_stalls", [False, True])
def test_server_supervises_and_stops_without_a_reader(short_path: Path, reader_stalls: bool) -> None:
    read_end, write_end = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    os.write(write_end, bytes(16 << 20))  # fills the pipe
    os.set_blocking(write_end, True)
    with open(read_end, "rb") as reader:
        if not reader_stalls:
            reader.close()
        with started_server(short_path, write_end) as server:
            dataplane_of(server.pid).kill()
            wait_serving(short_path)
            server.terminate()
            assert server.wait(START_TIMEOUT) == 0


def test_gateway_outlives_a_refused_reload(short_path: Path, loopback_net: LoopbackNet) -> None:
    host = loopback_net.host(2)
    settings = f"metrics: {host}:9557\nbind_address: {host}\nport: 5557\n"
    file = short_path / "gateway.yaml"
    file.write_text(settings)
    options = [*serve(short_path), f"--config={file}"]
    with start_akv(*options) as server:
        server.wait_line("Ready.", START_TIMEOUT, after=START)
        dataplane = dataplane_of(server.pid)
        file.write_text(f"{settings}hugepages_size: {1 << 47}")
        assert run_akv(*options, "--validate-config") == 2
        mark = mark_logs()
        server.send_signal(signal.SIGHUP)
        assert "hugepages_size" in server.wait_line("Reload failed", after=mark)
        assert "hugepages_size" in server.wait_line("alarm=reload-failed", after=mark)

        file.write_text(f"{settings}log_format: json")
        assert run_akv(*options, "--validate-config") == 0
        mark = mark_logs()
        server.send_signal(signal.SIGHUP)
        server.wait_event("Configuration reloaded", after=mark, where=lambda event: event["program"] == "akv")
        assert dataplane.is_running()
