"""Clients that modify a buffer or truncate a region while a transfer is in progress."""

import os
import random
import socket
import struct
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest
from akv_client import Client, ClientConfig, Status
from akv_client._protocol import wire
from akv_client._protocol.handshake import Handshake

from tests.support.addresses import LoopbackNet
from tests.support.blocks import MIB, assert_round_trip, random_keys, region_buffers
from tests.support.dataplane import Dataplane, TestCard
from tests.support.gateway_proxy import read_frame
from tests.support.memfd import shrinkable_memfd
from tests.support.procs import DEFAULT_TIMEOUT
from tests.support.softcard import Card

FILE_BYTES = 4 * MIB


@pytest.fixture
def card(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Card]:
    with Card(tmp_path_factory.mktemp("card"), LoopbackNet.pick().host(2)) as running:
        yield running


@pytest.fixture
def dataplane(tmp_path_factory: pytest.TempPathFactory, card: Card) -> Iterator[Dataplane]:
    with Dataplane(tmp_path_factory.mktemp("dataplane"), io_timeout_ms=30_000) as process:
        process.apply([TestCard.of(card)])
        yield process


@pytest.fixture
def client(dataplane: Dataplane) -> Iterator[Client]:
    """A well-behaved client whose session must survive the test."""
    with dataplane.client(arena_bytes=0) as connected:
        yield connected
        assert_round_trip(connected)
        assert connected.counters["sessions_lost"] == 0


@contextmanager
def repeating(action: Callable[[], None]) -> Iterator[None]:
    stop = threading.Event()

    def repeat() -> None:
        while not stop.is_set():
            action()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def test_buffer_modified_during_put_is_caught_by_the_crc(client: Client) -> None:
    source, target = region_buffers(client, 2, MIB)
    statuses = []

    def overwrite() -> None:
        source[:] = random.randbytes(1) * MIB

    with repeating(overwrite):
        for key in random_keys(60):
            assert client.put([key], [source]) == [Status.OK]
            statuses.append(client.get([key], [target])[0].status)
    assert client.stats()["miss_payload_crc"] == statuses.count(Status.MISS) == 60 - statuses.count(Status.OK)


def transfer_while_truncating(dataplane: Dataplane, fd: int) -> bytes:
    """Return the gateway's ERROR frame. Uses a raw socket, because mapping the file would risk SIGBUS."""

    def truncate() -> None:
        time.sleep(random.random() / 100)
        os.truncate(fd, random.choice([0, MIB, 2 * MIB + 100]))
        time.sleep(0.001)
        os.truncate(fd, FILE_BYTES)

    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(DEFAULT_TIMEOUT)
        connection.connect(str(dataplane.client_socket))
        connection.sendall(Handshake(ClientConfig(namespace="raw", arena_bytes=0), bytes(32)).hello())
        for granted in read_frame(connection)[2]:
            os.close(granted)
        socket.send_fds(
            connection, [wire.encode_frame(wire.REGISTER, 1, struct.pack("<QQ", 0, FILE_BYTES), 1)], [fd]
        )
        (region,) = struct.unpack_from("<H", read_frame(connection)[1], wire.HEADER.size)
        offsets = range(0, FILE_BYTES, MIB // 2)
        entries = b"".join(
            struct.pack("<32sQIH2x", os.urandom(32), offset, MIB // 2, region) for offset in offsets
        )
        with repeating(truncate):
            for request_id, opcode in enumerate([wire.PUT, wire.GET] * 2000, 2):
                connection.sendall(wire.encode_frame(opcode, request_id, entries, len(offsets)))
                reply_opcode, frame, _ = read_frame(connection)
                if reply_opcode == wire.ERROR:
                    return frame
    raise AssertionError("the gateway never noticed the truncation")


@pytest.mark.parametrize("kind", [pytest.param("memfd", marks=pytest.mark.gate), "tmpfs"])
def test_truncated_region_closes_only_its_own_session(
    dataplane: Dataplane, client: Client, kind: str
) -> None:
    before = dataplane.status()
    with shrinkable_memfd() if kind == "memfd" else tempfile.TemporaryFile(dir="/dev/shm") as file:
        file.truncate(FILE_BYTES)
        for _ in range(12):
            assert b"truncated" in transfer_while_truncating(dataplane, file.fileno())
            assert_round_trip(client)
    dataplane.wait_counter("region_bytes", 0)
    after = dataplane.status()
    assert after.counters["regions_broken"] - before.counters["regions_broken"] == 12
    assert after.cards[0].active
    assert after.cards[0].metrics["reconnects_total"] == before.cards[0].metrics["reconnects_total"]
