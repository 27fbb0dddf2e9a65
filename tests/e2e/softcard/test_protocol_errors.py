"""Software card against malformed PDUs, digest errors, and stalled or killed hosts."""

from __future__ import annotations

import contextlib
import random
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support import nvme_tcp as nvme
from tests.support.addresses import LoopbackNet
from tests.support.nvme_tcp import Host
from tests.support.nvme_wire import CMD, DDGST, H2C_DATA, ICREQ, LAST, R2T, Options, Terminated, Wire
from tests.support.procs import DEFAULT_TIMEOUT, wait_until
from tests.support.softcard import Card

MIB = 1 << 20
short_timeouts = pytest.mark.parametrize("timeout_ms", [1000])


class BackgroundHost(threading.Thread):
    """A well-behaved host that stores and verifies values continuously and must see no errors."""

    def __init__(self, card: Card) -> None:
        super().__init__(daemon=True)
        self.host = card.host()
        self.queue = self.host.queue()
        self.rounds = 0
        self.error: Exception | None = None
        self._stop_requested = threading.Event()

    def run(self) -> None:
        rng = random.Random(5)
        try:
            while not self._stop_requested.is_set():
                value = rng.randbytes(rng.randrange(100_000))
                assert self.queue.store(b"bystander", value).status == 0
                assert self.queue.retrieve(b"bystander", 100_000).data == value
                self.rounds += 1
        except Exception as error:  # noqa: BLE001 - handed to the test
            self.error = error

    def __enter__(self) -> BackgroundHost:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop_requested.set()
        self.join(30)
        self.host.close()
        assert self.error is None, repr(self.error)
        assert self.rounds > 0


@pytest.fixture
def timeout_ms() -> int:
    """The card's handshake and stall timeouts, which never expire unless a test has `short_timeouts`."""
    return 600_000


@pytest.fixture
def card(tmp_path: Path, loopback_net: LoopbackNet, timeout_ms: int) -> Iterator[Card]:
    timeouts = ("--handshake-timeout-ms", str(timeout_ms), "--stall-timeout-ms", str(timeout_ms))
    with Card(tmp_path / "cards", loopback_net.host(1), extra=timeouts) as card:
        yield card


def header(kind: int, flags: int = 0, hlen: int = 24, pdo: int = 0, plen: int = 24) -> bytes:
    return struct.pack("<BBBBI", kind, flags, hlen, pdo, plen)


def initialized_wire(card: Card) -> Wire:
    wire = Wire(card.address)
    wire.handshake()
    return wire


def wait_for_cleanup(card: Card, connections: int, descriptors: int) -> None:
    card.wait_connections(connections)
    wait_until(lambda: card.descriptors() == descriptors, f"{descriptors} descriptors")


class TestMalformedPdus:
    def test_other_hosts_are_unaffected_and_nothing_leaks(self, card: Card) -> None:
        """Threat model: a network attacker cannot exhaust a card's connections, or crash the card."""
        with BackgroundHost(card) as bystander:
            wait_until(lambda: bystander.rounds > 20, "the background host has warmed up")
            descriptors = card.descriptors()
            send_garbage(card, 40, seed=1)
            wait_for_cleanup(card, 2, descriptors)
            resident = card.resident_bytes()
            send_garbage(card, 400, seed=2)
            wait_for_cleanup(card, 2, descriptors)
            assert card.resident_bytes() < resident + 4 * MIB
            before = bystander.rounds
            wait_until(lambda: bystander.rounds > before + 5, "the background host makes progress")

    @pytest.mark.parametrize(
        ("bytes_", "fes", "fei"),
        [
            (b"\xff" * 64, 1, 0),
            (header(R2T), 1, 0),
            (header(ICREQ, hlen=24), 1, 2),
            (header(ICREQ, hlen=128, plen=0xFFFFFFFF), 1, 4),
            (header(CMD, hlen=72, plen=72) + bytes(64), 2, 0),
            (header(ICREQ, hlen=128, plen=128) + struct.pack("<HBB116x", 1, 0, 0), 6, 8),
            (header(ICREQ, hlen=128, plen=128) + struct.pack("<HBB116x", 0, 32, 0), 1, 10),
        ],
    )
    def test_before_the_handshake(self, card: Card, bytes_: bytes, fes: int, fei: int) -> None:
        with Wire(card.address) as wire:
            wire.socket.sendall(bytes_)
            with pytest.raises(Terminated) as raised:
                wire.receive()
            assert (raised.value.fes, raised.value.fei) == (fes, fei)
            assert raised.value.header == bytes_[: len(raised.value.header)]
            with pytest.raises(EOFError):
                wire.receive()

    @pytest.mark.parametrize(
        ("bytes_", "fes", "fei"),
        [
            (header(ICREQ, hlen=128, plen=128) + bytes(120), 2, 0),
            (header(CMD, hlen=72, plen=72 + 8193, pdo=72), 1, 4),
            (header(CMD, hlen=72, plen=1 << 31, pdo=72), 1, 4),
            (header(CMD, hlen=72, plen=100, pdo=71), 1, 3),
            (header(CMD, hlen=72, plen=72, flags=1), 1, 1),
            (header(H2C_DATA, plen=24 + MIB + 4, pdo=24), 5, 4),
            (header(H2C_DATA, plen=28, pdo=24) + struct.pack("<HHII4x", 1, 9, 0, 4), 1, 10),
        ],
    )
    def test_after_the_handshake(self, card: Card, bytes_: bytes, fes: int, fei: int) -> None:
        with initialized_wire(card) as wire:
            wire.socket.sendall(bytes_)
            with pytest.raises(Terminated) as raised:
                wire.receive()
            assert (raised.value.fes, raised.value.fei if fei else 0) == (fes, fei)

    @pytest.mark.parametrize(
        ("pdu", "length", "flags", "fes"),
        [
            ((0, 99, 0, 4096), 4096, 0, 1),  # wrong TTAG
            ((1, 0, 0, 4096), 4096, 0, 1),  # wrong CCCID
            ((0, 0, 4096, 4096), 4096, 0, 4),  # not the next offset
            ((0, 0, 0, 4096), 4092, 0, 1),  # DATAL is not the length
            ((0, 0, 0, 65536), 65536, 0, 1),  # the last one without LAST
            ((0, 0, 0, 4096), 4096, LAST, 1),  # LAST before the end
            ((0, 0, 0, 65540), 65540, 0, 4),  # beyond the transfer
        ],
    )
    def test_wrong_h2c_data(
        self, card: Card, pdu: tuple[int, int, int, int], length: int, flags: int, fes: int
    ) -> None:
        with card.host() as host:
            queue = host.queue()
            cid = queue.submit(nvme.kv(nvme.STORE, b"key", 65536), in_capsule=False)
            r2t = queue.wire.receive()
            assert r2t.kind == R2T
            tag = struct.unpack_from("<H", r2t.header, 10)[0]
            specific = struct.pack("<HHII4x", cid + pdu[0], tag + pdu[1], pdu[2], pdu[3])
            queue.wire.send(H2C_DATA, specific, bytes(length), flags)
            with pytest.raises(Terminated) as raised:
                queue.wire.receive()
            assert raised.value.fes == fes
            assert host.admin.identify(0x01).status == 0, "the admin queue is unaffected"
        wait_until(lambda: card.stats()["receive_bytes"] == 0, "the receive budget is released")

    def test_queue_overrun_is_fatal(self, card: Card) -> None:
        with card.host() as host:
            queue = host.queue(sqsize=3)
            for _ in range(5):
                queue.submit(nvme.kv(nvme.STORE, b"key", 65536), in_capsule=False)
            for _ in range(4):
                assert queue.wire.receive().kind == R2T
            with pytest.raises(Terminated) as raised:
                queue.wire.receive()
            assert raised.value.fes == 2
        wait_until(lambda: card.stats()["receive_bytes"] == 0, "the receive budget is released")


class TestDigests:
    def test_header_digest_error_is_fatal(self, card: Card) -> None:
        options = Options(header_digest=True)
        with card.host(options) as host:
            options.corrupt = lambda kind, pdu: pdu[:20] + bytes([pdu[20] ^ 1]) + pdu[21:]
            with pytest.raises(Terminated) as raised:
                host.admin.identify(0x01)
            assert raised.value.fes == 3

    @pytest.mark.parametrize(("size", "in_capsule"), [(1000, True), (50_000, True), (50_000, False)])
    def test_data_digest_error_fails_only_its_command(self, card: Card, size: int, in_capsule: bool) -> None:
        options = Options(header_digest=True, data_digest=True)
        with card.host(options) as host:
            queue = host.queue()
            good = bytes(size)
            assert queue.store(b"key", good, in_capsule=in_capsule).status == 0
            options.corrupt = flip_last_data_byte
            assert queue.store(b"key", b"x" * size, in_capsule=in_capsule).code == 0x22
            unwanted = nvme.kv(nvme.STORE, b"key", size + 1, in_capsule=True)
            assert queue.command(unwanted, b"x" * size).code == 0x22
            options.corrupt = lambda kind, pdu: pdu
            assert queue.retrieve(b"key", size).data == good


def flip_last_data_byte(kind: int, pdu: bytes) -> bytes:
    has_data = pdu[1] & DDGST
    return pdu[:-5] + bytes([pdu[-5] ^ 0x80]) + pdu[-4:] if has_data else pdu


class TestStalledHosts:
    @short_timeouts
    def test_incomplete_handshakes_time_out(self, card: Card) -> None:
        descriptors = card.descriptors()
        idle = [socket.create_connection(card.address) for _ in range(10)]
        half = [socket.create_connection(card.address) for _ in range(10)]
        for connection in half:
            connection.sendall(header(ICREQ, hlen=128, plen=128) + bytes(50))
        no_connect = [initialized_wire(card) for _ in range(10)]
        wait_until(lambda: card.stats()["accepted"] == 30, "all are accepted")
        for connection in (*idle, *half, *(wire.socket for wire in no_connect)):
            connection.settimeout(DEFAULT_TIMEOUT)
            assert connection.recv(1) == b""
            connection.close()
        wait_for_cleanup(card, 0, descriptors)

    @short_timeouts
    def test_partial_pdu_times_out(self, card: Card) -> None:
        with card.host() as host:
            stuck, slow, healthy = host.queue(), host.queue(), host.queue()
            stuck.wire.socket.sendall(header(CMD, hlen=72, plen=72) + bytes(30))
            store = nvme.kv(nvme.STORE, b"key", 200_000, in_capsule=True)
            slow.wire.socket.sendall(slow.wire.frame(CMD, store, bytes(200_000))[:-1])
            assert stuck.wire.socket.recv(1) == b""
            assert slow.wire.socket.recv(1) == b""
            assert healthy.exist(b"key") == nvme.KEY_ABSENT
        assert card.stats()["receive_bytes"] == 0

    @pytest.mark.parametrize("sent", [0, 1000])
    @short_timeouts
    def test_missing_h2c_data_times_out(self, card: Card, sent: int) -> None:
        with card.host() as host:
            queue = host.queue()
            queue.submit(nvme.kv(nvme.STORE, b"key", 65536), in_capsule=False)
            r2t = queue.wire.receive()
            cid, tag = struct.unpack_from("<HH", r2t.header, 8)
            if sent:
                pdu = queue.wire.frame(H2C_DATA, struct.pack("<HHII4x", cid, tag, 0, 4096), bytes(4096))
                queue.wire.socket.sendall(pdu[:sent])
            with pytest.raises((EOFError, ConnectionError)):
                queue.wire.receive()
            assert host.queue().exist(b"key") == nvme.KEY_ABSENT
        wait_until(lambda: card.stats()["receive_bytes"] == 0, "the receive budget is released")

    def test_delayed_capsules_are_bounded(self, card: Card) -> None:
        """Delayed commands count toward the connection's 32 MiB backpressure limit."""
        size = MIB // 4
        card.fault("store", "delay", "ms=60000")
        with card.host() as host:
            queue, healthy = host.queue(sqsize=255), host.queue()
            store = nvme.kv(nvme.STORE, b"key", size, in_capsule=True)
            stores = [store[:2] + struct.pack("<H", cid) + store[4:] for cid in range(160)]
            left = memoryview(b"".join(queue.wire.frame(CMD, entry, bytes(size)) for entry in stores))
            queue.wire.socket.setblocking(False)

            def send_more() -> bool:
                nonlocal left
                with contextlib.suppress(BlockingIOError):
                    left = left[queue.wire.socket.send(left) :]
                return card.hits() == 128

            wait_until(send_more, "32 MiB are held")
            assert healthy.exist(b"key") == nvme.KEY_ABSENT
            assert send_more(), "the rest waits in the sockets"

    @short_timeouts
    def test_host_that_never_reads_is_disconnected(self, card: Card) -> None:
        with card.host() as host:
            queue, healthy = host.queue(), host.queue()
            healthy.store(b"big", bytes(MIB))
            for _ in range(40):
                queue.submit(nvme.kv(nvme.RETRIEVE, b"big", MIB))
            card.wait_connections(2, seconds=30)  # the admin queue and the healthy queue
            assert healthy.retrieve(b"big", MIB).result == MIB

    def test_slow_reader_gets_all_responses(self, card: Card) -> None:
        """Backpressure pauses the connection without losing responses."""
        with card.host() as host:
            queue = host.queue()
            queue.store(b"big", random.Random(3).randbytes(2 * MIB))
            expected = queue.retrieve(b"big", 2 * MIB).data
            sent = [queue.submit(nvme.kv(nvme.RETRIEVE, b"big", 2 * MIB)) for _ in range(30)]
            completions = dict(queue.complete() for _ in sent)
            assert completions.keys() == set(sent)
            assert all(completion.data == expected for completion in completions.values())


def send_garbage(card: Card, count: int, seed: int) -> None:
    """Open `count` connections and send random or malformed PDUs on each."""
    rng = random.Random(seed)
    kinds: list[Callable[[], bytes]] = [
        lambda: rng.randbytes(rng.randrange(1, 3000)),
        lambda: header(rng.randrange(12), rng.randrange(16), 72, rng.randrange(256), rng.getrandbits(32)),
        lambda: icreq() + rng.randbytes(rng.randrange(1, 3000)),
        lambda: icreq() + header(CMD, 0, 72, 72, 72 + 1024) + rng.randbytes(rng.randrange(1, 1200)),
        lambda: icreq() + header(CMD, 0, 72, 0, 72) + rng.randbytes(64) + rng.randbytes(90),
        lambda: icreq()[: rng.randrange(1, 128)],
    ]
    for number in range(count):
        with socket.create_connection(card.address, timeout=DEFAULT_TIMEOUT) as connection:
            try:
                connection.sendall(rng.choice(kinds)())
                if number % 3 == 0:
                    connection.shutdown(socket.SHUT_WR)
                    connection.recv(4096)
            except ConnectionError:
                continue  # the card closed first


def icreq() -> bytes:
    return header(ICREQ, hlen=128, plen=128) + bytes(120)


def test_killed_host_leaks_nothing(card: Card) -> None:
    """Reset connections repeatedly with stores and retrieves in flight."""
    with card.host() as survivor:
        assert survivor.queue().store(b"big", bytes(MIB)).status == 0
        descriptors = card.descriptors()
        for number in range(30):
            host = card.host()
            queue = host.queue()
            queue.submit(nvme.kv(nvme.RETRIEVE, b"big", MIB))
            queue.submit(nvme.kv(nvme.STORE, b"new", MIB), in_capsule=False)
            if number % 2:
                queue.wire.receive()
            reset(host)
        wait_for_cleanup(card, 2, descriptors)
        assert card.stats()["receive_bytes"] == 0
        assert card.stats()["controllers"] == 1


def reset(host: Host) -> None:
    for queue in (*host.queues, host.admin):
        queue.wire.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        queue.wire.close()
