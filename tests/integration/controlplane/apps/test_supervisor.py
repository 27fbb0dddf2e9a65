"""`akv-supervisor` with small stand-ins for the gateway processes."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import psutil
import pytest

from tests.support.procs import GUARD, START, Program, mark_logs, python_environment, wait_until

RESTARTING = "Process exited; restarting it"
HUNG = "Process is hung; killing it"
# Answers /livez with 200, or with 503 after SIGUSR1. Each line is one write, because the server shares its
# pipe with the supervisor. Under PYTHONUNBUFFERED, `print` writes the newline separately, and a kill between
# the two writes would join the supervisor's next line to the server's line.
SERVER = """
import json, os, signal, socket, sys
status = [200]
signal.signal(signal.SIGUSR1, lambda *_: status.append(503))
signal.signal(signal.SIGHUP, lambda *_: os.write(1, b"reloaded\\n"))
signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
server = socket.create_server(("127.0.0.1", int(sys.argv[1])))
while True:
    with server.accept()[0] as connection:
        connection.recv(100)
        connection.sendall(b"HTTP/1.0 %d X\\r\\n\\r\\n" % status[-1])
    os.write(1, json.dumps({"event": "probed", "pid": os.getpid()}).encode() + b"\\n")
"""
# To the supervisor, this looks like a dead process whose thread waits for a hung drive.
UNREAPABLE = "import os, signal; os.closerange(3, 1024); signal.pause()"
# PR_SET_CHILD_SUBREAPER makes the supervisor inherit orphans, as a container's first process does.
SUPERVISOR = """
import ctypes
from controlplane.apps import akv_supervisor
from controlplane.base import supervision
ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)
for name, value in {constants}.items():
    setattr(supervision if hasattr(supervision, name) else akv_supervisor, name, value)
akv_supervisor.main()
"""


@contextmanager
def supervise(script: str, **constants: float) -> Iterator[Program]:
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = str(unused.getsockname()[1])
    source = SUPERVISOR.format(constants={"POLL_SECONDS": 0.05} | constants)
    child = [*GUARD, sys.executable, "-c", script, port]
    with Program([sys.executable, "-c", source, f"--probe-port={port}", "--", *child]) as supervisor:
        yield supervisor


def serving_child(supervisor: Program, other_than: int = 0) -> int:
    return int(
        supervisor.wait_event("probed", after=START, where=lambda event: event["pid"] != other_than)["pid"]
    )


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP, signal.SIGUSR1])
def test_dead_stopped_or_failing_child_is_gone_before_its_replacement_serves(fault: signal.Signals) -> None:
    with supervise(SERVER, HANG_TIMEOUT=0.5, PROBE_TIMEOUT=0.5) as supervisor:
        first = serving_child(supervisor)
        os.kill(first, fault)
        serving_child(supervisor, other_than=first)
        assert not psutil.pid_exists(first)
        assert supervisor.events(RESTARTING)[0]["exit_code"] == 128 + signal.SIGKILL


def test_child_that_closes_its_descriptors_but_does_not_exit_is_replaced() -> None:
    with supervise(UNREAPABLE, REAP_SECONDS=0.1) as supervisor:
        pid = supervisor.wait_event("Process ended while its I/O hangs", after=START)["pid"]
        assert supervisor.wait_event(RESTARTING, after=START)["exit_code"] == 1
        wait_until(lambda: not psutil.pid_exists(pid), "it is reaped later")


def test_child_that_never_serves_is_killed() -> None:
    with supervise("import signal; signal.pause()", STARTUP_TIMEOUT=0.2) as supervisor:
        supervisor.wait_event(HUNG, after=START)
        supervisor.wait_event(RESTARTING, after=START)


@pytest.mark.parametrize("exit_code", [0, 2])
def test_crash_loop_backs_off_up_to_the_limit(exit_code: int) -> None:
    with supervise(
        f"raise SystemExit({exit_code})", FIRST_BACKOFF_SECONDS=0.01, MAX_BACKOFF=0.04
    ) as supervisor:
        wait_until(lambda: len(supervisor.events(RESTARTING)) >= 4, "four restarts")
        delays = [event["delay_seconds"] for event in supervisor.events(RESTARTING)]
        assert delays[:4] == [0.01, 0.02, 0.04, 0.04]


def test_sigterm_ends_the_back_off() -> None:
    with supervise("raise SystemExit(2)", FIRST_BACKOFF_SECONDS=3600) as supervisor:
        supervisor.wait_event(RESTARTING, after=START)
        supervisor.send_signal(signal.SIGTERM)
        assert supervisor.wait_exit() == 0


def test_signals_are_forwarded_and_the_exit_code_is_the_childs() -> None:
    with supervise(SERVER) as supervisor:
        serving_child(supervisor)
        mark = mark_logs()
        supervisor.send_signal(signal.SIGHUP)
        supervisor.wait_line("reloaded", after=mark)
        supervisor.send_signal(signal.SIGTERM)
        assert supervisor.wait_exit() == 7
        assert not supervisor.events(RESTARTING)


def test_sigterm_also_ends_a_stopped_child() -> None:
    with supervise(SERVER, HANG_TIMEOUT=2, PROBE_TIMEOUT=0.2) as supervisor:
        child = serving_child(supervisor)
        os.kill(child, signal.SIGSTOP)
        supervisor.send_signal(signal.SIGTERM)
        supervisor.wait_exit()
        assert not psutil.pid_exists(child)


def test_orphans_are_reaped() -> None:
    with supervise(f"import os; os.system('sleep 0.1 &')\n{SERVER}") as supervisor:
        child = serving_child(supervisor)
        children = psutil.Process(supervisor.pid).children
        wait_until(lambda: [process.pid for process in children()] == [child], "the orphan is gone")
        assert not supervisor.events(RESTARTING)


def test_it_imports_little_of_akv_and_no_library() -> None:
    # asyncio loads a generated module of the standard library that `stdlib_module_names` does not list.
    script = (
        "import asyncio, sys; before = set(sys.modules); import controlplane.apps.akv_supervisor; "
        "print(*(m for m in sys.modules.keys() - before if m.split('.')[0] not in sys.stdlib_module_names))"
    )
    output = subprocess.check_output([sys.executable, "-c", script], env=python_environment(), text=True)
    assert set(output.split()) == {
        "controlplane",
        "controlplane.apps",
        "controlplane.apps.akv_supervisor",
        "controlplane.base",
        "controlplane.base.backoff",
        "controlplane.base.memory_keeper",
        "controlplane.base.supervision",
        "controlplane.base.tasks",
        "controlplane.base.threads",
        "controlplane.base.version",
    }


@pytest.mark.parametrize("reader_stalls", [False, True])
def test_it_needs_no_reader_of_its_log(reader_stalls: bool) -> None:
    read_end, write_end = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    os.write(write_end, bytes(16 << 20))  # fills the pipe
    os.set_blocking(write_end, True)
    # The supervisor logs its start before it runs the child, which then stops the supervisor.
    child = ["sh", "-c", "kill $PPID; exec sleep 60"]
    command = [sys.executable, "-m", "controlplane.apps.akv_supervisor", "--probe-port=1", "--", *child]
    with open(read_end, "rb") as reader, open(write_end, "wb") as pipe:
        if not reader_stalls:
            reader.close()
        exit_code = subprocess.call(command, stderr=pipe, env=python_environment(), timeout=60)
    assert exit_code == 128 + signal.SIGTERM


def test_missing_program_is_retried() -> None:
    command = [sys.executable, "-m", "controlplane.apps.akv_supervisor", "--probe-port=1", "/missing"]
    with Program(command) as supervisor:
        assert supervisor.wait_event(RESTARTING, after=START)["exit_code"] == 127
