"""A daemon's output when its reader stalls or goes away."""

import json
import os
import pty
import socket
import subprocess
import sys
import tty
from collections.abc import Callable

import pytest

from controlplane.base.output import MAX_QUEUED_BYTES, QueuedOutput
from tests.support.procs import DEFAULT_TIMEOUT, python_environment

LINE = "x" * 1023
LINES = 3 * MAX_QUEUED_BYTES // 1024
FLOOD = f"""
import sys
from controlplane.base.logging import configure_logging, get_logger
configure_logging("test")
for _ in range({LINES}):
    get_logger("part").warning("{LINE}")
print("logged", flush=True)
sys.stdin.read()
"""


def journal(kind: int = socket.SOCK_STREAM) -> tuple[int, int]:
    reader, writer = socket.socketpair(type=kind)
    return reader.detach(), writer.detach()


def terminal() -> tuple[int, int]:
    reader, writer = pty.openpty()
    tty.setraw(writer)
    return reader, writer


def nonblocking_pipe() -> tuple[int, int]:
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    return reader, writer


@pytest.mark.parametrize("channel", [os.pipe, nonblocking_pipe, journal, terminal])
def test_each_line_reaches_a_stalled_reader_or_is_counted(channel: Callable[[], tuple[int, int]]) -> None:
    read_end, write_end = channel()
    output = QueuedOutput(write_end)
    output.loss_notice = str
    for _ in range(LINES):
        print(LINE, file=output)
    received = 0
    with open(read_end) as reader:
        while (line := reader.readline().strip()) == LINE:
            received += 1
    os.close(write_end)
    assert received < LINES // 2
    assert received + int(line) == LINES


def test_a_printed_line_is_one_write() -> None:
    read_end, write_end = journal(socket.SOCK_SEQPACKET)
    print("two", "words", file=QueuedOutput(write_end))
    assert os.read(read_end, 100) == b"two words\n"
    os.close(read_end)
    os.close(write_end)


@pytest.mark.parametrize("reader", ["leaves", "stalls", "continues"])
def test_a_daemon_works_and_exits_whatever_its_reader_does(reader: str) -> None:
    pipe = subprocess.PIPE
    command = [sys.executable, "-c", FLOOD]
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, env=python_environment()) as daemon:
        assert daemon.stdin
        assert daemon.stdout
        assert daemon.stderr
        if reader == "leaves":
            daemon.stderr.close()
        assert daemon.stdout.readline() == b"logged\n"
        if reader == "continues":
            notice = next(event for event in map(json.loads, daemon.stderr) if event["event"] != LINE)
            assert (notice["event"], notice["program"]) == ("Log lines dropped", "test")
            assert notice["count"] > 0
        daemon.stdin.close()
        assert daemon.wait(DEFAULT_TIMEOUT) == 0
