"""`akv up` when it or one of its processes is killed."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import akv_client
import psutil

from tests.support.akv_command import START_TIMEOUT, processes_using, start_akv
from tests.support.procs import Program, wait_until


def start_up(directory: Path) -> Program:
    return start_akv("up", "--dir", directory, "--cards", 2, "--capacity", "16M")


def kill_child(parent: Program, argument: str) -> None:
    next(child for child in psutil.Process(parent.pid).children() if argument in child.cmdline()).kill()


def test_recovers_from_an_interrupted_start_and_from_sigkill(short_path: Path) -> None:
    socket = str(short_path / "gateway.sock")
    with start_up(short_path) as up:
        wait_until((short_path / "storage-1/etcd").exists, "etcd starts", START_TIMEOUT)
        os.kill(up.pid, signal.SIGINT)
        assert up.wait_exit() == 130
    assert not processes_using(short_path)

    with start_up(short_path) as up:
        up.wait_line("Ready", START_TIMEOUT)
        with akv_client.connect(socket, namespace="test", strict=True, timeout=60) as client:
            assert client.put(["key"], [b"value"]) == [akv_client.Status.OK]
        os.kill(up.pid, signal.SIGKILL)
        wait_until(lambda: not processes_using(short_path), "the children exit")

    with start_up(short_path) as up:
        up.wait_line("Ready", START_TIMEOUT)
        with akv_client.connect(socket, namespace="test", strict=True, timeout=60) as client:
            wait_until(lambda: client.match_prefix(["key"]), "the block is found")


def test_survives_a_card_but_not_the_dataplane(short_path: Path) -> None:
    with start_up(short_path) as up:
        up.wait_line("Ready", START_TIMEOUT)
        kill_child(up, "L0P1")
        up.wait_line("Card L0P1 exited")
        kill_child(up, "dataplane.main")
        assert up.wait_exit() == 2
        assert "dataplane exited with code -9" in up.tail()
    assert not processes_using(short_path)
