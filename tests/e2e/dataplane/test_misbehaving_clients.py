"""Clients that stall, flood or send garbage must not affect other sessions or leak resources."""

from __future__ import annotations

import contextlib
import os
import random
import resource
import socket
import struct
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from akv_client import Client, Status

from tests.support.blocks import MIB, assert_round_trip
from tests.support.dataplane import Dataplane, TestCard
from tests.support.procs import DEFAULT_TIMEOUT, mark_logs, wait_until

HEADER = struct.Struct("<IIHHIQQ")
MAGIC = 0x31564B41


@pytest.fixture(scope="module")
def dataplane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dataplane]:
    with Dataplane(tmp_path_factory.mktemp("dataplane")) as process:
        process.apply([TestCard("M0"), TestCard("M1")])
        yield process


@pytest.fixture
def bystander(dataplane: Dataplane) -> Iterator[Client]:
    """A well-behaved client that must still work after the test."""
    with dataplane.client(tcp=True) as client:
        yield client
        assert_round_trip(client)


def connect(dataplane: Dataplane) -> socket.socket:
    sock = socket.create_connection((dataplane.host, dataplane.port), timeout=DEFAULT_TIMEOUT)
    sock.settimeout(DEFAULT_TIMEOUT)
    return sock


def hello() -> bytes:
    body = struct.pack("<HHIQ", 2, 2, 0, 0) + bytes(64) + struct.pack("<H", 7) + b"default"
    return HEADER.pack(MAGIC, len(body), 1, 0, 0, 1, 0) + body


def open_session(dataplane: Dataplane) -> socket.socket:
    sock = connect(dataplane)
    sock.sendall(hello())
    assert len(sock.recv(4096)) == HEADER.size + 80
    return sock


def read_until_closed(sock: socket.socket) -> None:
    with contextlib.suppress(ConnectionError):
        while sock.recv(65536):
            pass


def test_garbage_leaks_nothing(dataplane: Dataplane, bystander: Client) -> None:
    rng = random.Random(5)
    generators = [
        lambda: rng.randbytes(rng.randint(1, 4000)),
        lambda: HEADER.pack(MAGIC, 0xFFFFFFFF, 4, 0, 1, 1, 0),
        lambda: hello() + HEADER.pack(MAGIC, 0xFFFFFFFF, 4, 0, 0xFFFFFFFF, 1, 0),
        lambda: hello() + HEADER.pack(MAGIC, 10_000, 4, 0, 4096, 1, 0) + rng.randbytes(10_000),
        lambda: hello() + rng.randbytes(20_000),
        lambda: hello()[: rng.randint(0, 60)],
        lambda: hello() + HEADER.pack(MAGIC, 30 * MIB, 4, 0, 1, 1, 0) + bytes(70_000),
    ]

    def send_garbage() -> None:
        for number in range(140):
            with connect(dataplane) as sock, contextlib.suppress(ConnectionError, TimeoutError):
                sock.sendall(generators[number % len(generators)]())
                if number % 3 == 0:
                    sock.shutdown(socket.SHUT_WR)
                    read_until_closed(sock)
        dataplane.wait_counter("sessions", 1)

    send_garbage()
    descriptors, memory = dataplane.descriptors(), dataplane.resident_bytes()
    for _ in range(3):
        send_garbage()
        assert_round_trip(bystander)
    wait_until(lambda: dataplane.descriptors() <= descriptors, "descriptors are closed")
    assert dataplane.resident_bytes() < memory + 4 * MIB
    dataplane.wait_counter("inline_bytes", 0)  # A reply's buffer is freed after it is sent.
    assert dataplane.counter("arena_bytes") == 0


def test_connection_churn_leaks_nothing(dataplane: Dataplane, bystander: Client) -> None:
    for _ in range(100):
        open_session(dataplane).close()
    dataplane.wait_counter("sessions", 1)
    descriptors, memory = dataplane.descriptors(), dataplane.resident_bytes()
    for _ in range(1000):
        open_session(dataplane).close()
    dataplane.wait_counter("sessions", 1)
    wait_until(lambda: dataplane.descriptors() <= descriptors, "descriptors are closed")
    assert dataplane.resident_bytes() < memory + 2 * MIB


@pytest.mark.gate
def test_client_that_never_reads_uses_bounded_memory(dataplane: Dataplane, bystander: Client) -> None:
    key = os.urandom(32)
    assert bystander.put([key], [os.urandom(MIB)]) == [Status.OK]
    before = dataplane.resident_bytes()
    stalled = open_session(dataplane)
    stalled.setblocking(False)
    entry = key + struct.pack("<QIHH", 0, MIB, 0xFFFF, 0)
    requests = b"".join(HEADER.pack(MAGIC, 48, 5, 0, 1, n, 0) + entry for n in range(2000))
    with contextlib.suppress(BlockingIOError):
        while requests:
            requests = requests[stalled.send(requests) :]
    for _ in range(20):
        assert_round_trip(bystander)
    assert dataplane.resident_bytes() < before + 64 * MIB
    stalled.close()
    dataplane.wait_counter("sessions", 1)
    dataplane.wait_counter("inline_bytes", 0)


def test_descriptor_exhaustion_only_delays_new_sessions(tmp_path: Path) -> None:
    dataplane = Dataplane(tmp_path)
    with dataplane:
        dataplane.apply([TestCard("M0")])
        with dataplane.client() as client:
            limit = dataplane.descriptors() + 10
            mark = mark_logs()
            resource.prlimit(dataplane.running.pid, resource.RLIMIT_NOFILE, (limit, limit))
            flood = [connect(dataplane) for _ in range(40)]
            dataplane.running.wait_event("accept_paused", after=mark)
            assert_round_trip(client)
            time.sleep(0.7)  # Covers several 200 ms retries, which must not be logged.
            assert len(dataplane.running.events("accept_paused")) == 1
            for sock in flood:
                sock.close()
            with dataplane.client(tcp=True) as late:
                assert_round_trip(late)
