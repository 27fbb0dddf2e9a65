"""KV commands and memory limits of the software card, driven by the independent Python initiator."""

from __future__ import annotations

import random
import socket
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import nvme_tcp as nvme
from tests.support.addresses import LoopbackNet
from tests.support.nvme_tcp import Host, Queue, sgl, sqe
from tests.support.nvme_wire import CMD, Options, Terminated
from tests.support.procs import wait_until
from tests.support.softcard import Card

DNR = 0x4000
KIB, MIB = 1 << 10, 1 << 20


@pytest.fixture
def card(tmp_path: Path, loopback_net: LoopbackNet) -> Iterator[Card]:
    with Card(tmp_path / "cards", loopback_net.host(1)) as card:
        yield card


@pytest.fixture
def host(card: Card) -> Iterator[Host]:
    with card.host() as host:
        yield host


@pytest.fixture
def queue(host: Host) -> Queue:
    return host.queue()


def payload(size: int, seed: int = 1) -> bytes:
    return random.Random(seed).randbytes(size)


def in_capsule_bytes(host: Host) -> int:
    units: int = struct.unpack_from("<I", host.admin.identify(0x01).data, 1792)[0]
    return units * 16 - 64


def memory_held(card: Card) -> int:
    """Return the receive budget in use. The first stats call lets the card read pending input."""
    card.stats()
    held: int = card.stats()["receive_bytes"]
    return held


def run_and_measure(card: Card, queue: Queue, entry: bytes, data: bytes) -> tuple[int, nvme.Completion]:
    """Run a command and return the receive budget held before its last byte, and its completion."""
    pdu = queue.wire.frame(CMD, entry, data)
    queue.wire.socket.sendall(pdu[:-1])
    held = memory_held(card)
    queue.wire.socket.sendall(pdu[-1:])
    return held, queue.complete()[1]


class TestKeyValue:
    def test_lookup_overtakes_a_large_value(self, queue: Queue) -> None:
        """The value exceeds the sockets' buffers, so the card is still sending it when the Exist arrives."""
        value = random.randbytes(16 * MIB)
        assert queue.store(b"large", value).status == 0
        read = queue.submit(nvme.kv(nvme.RETRIEVE, b"large", len(value)))
        lookup = queue.submit(nvme.kv(nvme.EXIST, b"large"))
        completions = dict(queue.complete() for _ in range(2))
        assert list(completions) == [lookup, read]
        assert completions[read].data == value
        assert completions[read].sqhd == completions[lookup].sqhd

    @pytest.mark.parametrize(
        "size", [0, 1, 3, 4096, 8192, 8193, 16384, 65536, MIB, MIB + 1, 4 * MIB, 8 * MIB]
    )
    def test_store_and_retrieve(self, queue: Queue, size: int) -> None:
        value = payload(size)
        assert queue.store(b"key", value).status == 0
        completion = queue.retrieve(b"key", 8 * MIB)
        assert completion.result == size
        assert completion.data == value

    @pytest.mark.parametrize("size", [512, 8192, 16384])
    def test_small_stores_by_r2t(self, queue: Queue, size: int) -> None:
        """A transport SGL for what would fit in the capsule (the Linux target hangs here)."""
        value = payload(size)
        assert queue.store(b"key", value, in_capsule=False).status == 0
        assert queue.retrieve(b"key", size).data == value

    @pytest.mark.parametrize("digests", [False, True])
    def test_large_stores_in_the_capsule(self, card: Card, digests: bool) -> None:
        """The default IOCCSZ fits a 256 KiB block and its envelope. Exceeding it is fatal."""
        with card.host(Options(header_digest=digests, data_digest=digests)) as host:
            limit = in_capsule_bytes(host)
            assert limit == 260 * KIB
            queue = host.queue()
            for size in (16_385, 256 * KIB + 64, limit - 1, limit):
                value = payload(size, size)
                assert queue.store(b"key", value, in_capsule=True).status == 0
                assert queue.retrieve(b"key", limit).data == value
            assert queue.store(b"key", value, options=2, in_capsule=True).code == nvme.KEY_EXISTS
            with pytest.raises(Terminated) as raised:
                queue.store(b"key", bytes(limit + 1), in_capsule=True)
            assert (raised.value.fes, raised.value.fei) == (1, 4)

    def test_unused_capsule_data_takes_no_memory(self, card: Card, queue: Queue) -> None:
        size = 200 * KIB
        assert queue.store(b"key", b"old").status == 0
        cases = [
            (nvme.kv(nvme.EXIST, b"key"), 0),
            (nvme.kv(nvme.RETRIEVE, b"none", 100), nvme.KEY_ABSENT),
            (nvme.kv(0x55, b"key"), 0x01 | DNR),
            (nvme.kv(nvme.STORE, b"", size, in_capsule=True), 0x86 | DNR),
            (nvme.kv(nvme.STORE, b"key", size - 1, in_capsule=True), 0x0F | DNR),
            (nvme.kv(nvme.STORE, b"key", size + 1, in_capsule=True), 0x0F | DNR),
            (nvme.kv(nvme.STORE, b"key", size), 0x0F | DNR),
            (sqe(0x01, nsid=1, data=sgl(nvme.IN_CAPSULE, 99), cdw=(size, 1)), 0x0F | DNR),
            (sqe(0x7F, nsid=1, data=sgl(nvme.IN_CAPSULE, size)), 0x0C | DNR),
        ]
        for entry, status in cases:
            held, completion = run_and_measure(card, queue, entry, bytes(size))
            assert (held, completion.status) == (0, status), entry.hex()
        held, completion = run_and_measure(
            card, queue, nvme.kv(nvme.STORE, b"key", size, in_capsule=True), bytes(size)
        )
        assert (held, completion.status) == (size, 0), "a valid Store is buffered"
        assert queue.retrieve(b"key", 2 * size).data == bytes(size)
        assert card.stats()["receive_bytes"] == 0

    def test_many_h2c_data_pdus_for_one_r2t(self, host: Host) -> None:
        queue = host.queue(Options(h2c_bytes=8192))
        value = payload(MIB + 12345)
        assert queue.store(b"key", value).status == 0
        assert queue.retrieve(b"key", 2 * MIB).data == value

    @pytest.mark.parametrize(
        ("header", "data", "hpda"), [(True, False, 0), (False, True, 3), (True, True, 31)]
    )
    def test_digests_and_alignment(self, card: Card, header: bool, data: bool, hpda: int) -> None:
        with card.host(Options(header_digest=header, data_digest=data, hpda=hpda, h2c_bytes=20_000)) as host:
            queue = host.queue()
            assert host.admin.identify(0x01).data[4:8] == b"L0P0"
            for size in (0, 5, 8192, 70_001):
                value = payload(size)
                assert queue.store(b"key", value).status == 0
                assert queue.retrieve(b"key", 100_000).data == value

    def test_padded_digests(self, card: Card) -> None:
        """SPDK pads data to a dword boundary for digests and expects the card to do the same."""
        options = Options(header_digest=True, data_digest=True, padded_digests=True, h2c_bytes=20_001)
        with card.host(options) as host:
            queue = host.queue()
            for size in (5, 8191, 70_003):
                value = payload(size)
                assert queue.store(b"key", value).status == 0
                assert queue.retrieve(b"key", 100_000).data == value

    def test_short_buffer_gets_prefix_and_full_size(self, queue: Queue) -> None:
        value = payload(100_000)
        queue.store(b"key", value)
        completion = queue.retrieve(b"key", 1000)
        assert (completion.result, completion.data) == (100_000, value[:1000])
        completion = queue.retrieve(b"key", 0)
        assert (completion.status, completion.result, completion.data) == (0, 100_000, b"")

    def test_exist_and_delete(self, queue: Queue) -> None:
        assert queue.exist(b"key") == nvme.KEY_ABSENT
        assert queue.delete(b"key") == nvme.KEY_ABSENT
        assert queue.retrieve(b"key", 10).code == nvme.KEY_ABSENT
        queue.store(b"key", b"value")
        assert queue.exist(b"key") == 0
        assert queue.exist(b"ke") == nvme.KEY_ABSENT
        assert queue.exist(b"key\0") == nvme.KEY_ABSENT, "length is part of a key"
        assert queue.delete(b"key") == 0
        assert queue.exist(b"key") == nvme.KEY_ABSENT

    def test_store_options(self, queue: Queue) -> None:
        only_if_exists, only_if_new = 1, 2
        assert queue.store(b"key", b"1", options=only_if_exists).code == nvme.KEY_ABSENT
        assert queue.store(b"key", b"2", options=only_if_new).status == 0
        assert queue.store(b"key", payload(50_000), options=only_if_new).code == nvme.KEY_EXISTS
        assert queue.store(b"key", b"3", options=only_if_exists).status == 0
        assert queue.retrieve(b"key", 10).data == b"3"

    def test_list(self, queue: Queue) -> None:
        keys = sorted([b"a", b"ab", b"b" * 16, b"c", b"\xff" * 3])
        for key in keys:
            queue.store(key, b"x")
        assert queue.list_keys() == keys
        assert queue.list_keys(b"ab") == keys[1:]
        assert queue.list_keys(b"aa") == keys[1:]
        assert queue.list_keys(buffer=4 + 4 + 4) == keys[:2]
        assert queue.list_keys(buffer=4) == []

    @pytest.mark.parametrize(
        ("entry", "status"),
        [
            (nvme.kv(nvme.RETRIEVE, b"", 10), 0x86),
            (
                nvme.kv(nvme.RETRIEVE, b"k" * 16, 10)[:44]
                + b"\x11"
                + nvme.kv(nvme.RETRIEVE, b"k" * 16, 10)[45:],
                0x86,
            ),
            (nvme.kv(nvme.EXIST, b"k", nsid=2), 0x0B),
            (nvme.kv(nvme.EXIST, b"k", nsid=0xFFFFFFFF), 0x0B),
            (nvme.kv(nvme.STORE, b"k", 17 * MIB + 1), 0x85),
            (nvme.kv(nvme.STORE, b"k", 0xFFFFFFFF), 0x85),
            (nvme.kv(nvme.RETRIEVE, b"k", 32 * MIB + 1), 0x02),
            (nvme.kv(nvme.LIST, b"k", 3), 0x02),
            (sqe(0x02, nsid=1, data=sgl(nvme.TRANSPORT, 99), cdw=(100, 1)), 0x0F),
            (sqe(0x01, nsid=1, data=sgl(nvme.TRANSPORT, 99), cdw=(100, 1)), 0x0F),
            (sqe(0x01, nsid=1, data=sgl(nvme.IN_CAPSULE, 100), cdw=(100, 1)), 0x0F),
            (sqe(0x01, nsid=1, data=sgl(0x00, 100), cdw=(100, 1)), 0x11),
            (sqe(0x02, nsid=1, data=sgl(nvme.IN_CAPSULE, 100), cdw=(100, 1)), 0x11),
        ],
    )
    def test_bad_commands(self, queue: Queue, entry: bytes, status: int) -> None:
        assert queue.command(entry).status == status | DNR
        assert queue.exist(b"k") == nvme.KEY_ABSENT, "the queue stays usable"

    def test_eviction_keeps_hot_key(self, queue: Queue, card: Card) -> None:
        queue.store(b"hot", payload(MIB, 7))
        for number in range(200):
            assert queue.store(b"%d" % number, payload(MIB, number)).status == 0
            assert queue.retrieve(b"hot", 1).result == MIB
        stats = card.stats()
        assert stats["bytes"] <= stats["capacity"] == 64 * MIB
        assert stats["evictions"] == 201 - stats["keys"]
        assert queue.retrieve(b"hot", MIB).data == payload(MIB, 7)
        assert queue.exist(b"0") == nvme.KEY_ABSENT
        assert queue.retrieve(b"199", MIB).data == payload(MIB, 199)

    def test_deep_queues(self, queue: Queue) -> None:
        sizes = [random.Random(number).randrange(300_000) for number in range(64)]
        stores = {}
        for number, size in enumerate(sizes):
            entry = nvme.kv(nvme.STORE, b"k%d" % number, size)
            stores[queue.submit(entry, payload(size, number), in_capsule=False)] = number
        for _ in sizes:
            cid, completion = queue.complete()
            assert completion.status == 0, stores.pop(cid)
        reads = {queue.submit(nvme.kv(nvme.RETRIEVE, b"k%d" % n, 300_000)): n for n in range(len(sizes))}
        for _ in sizes:
            cid, completion = queue.complete()
            number = reads.pop(cid)
            assert completion.data == payload(sizes[number], number)

    def test_counters(self, queue: Queue, card: Card) -> None:
        queue.store(b"a", b"12345")
        queue.retrieve(b"a", 3)
        queue.retrieve(b"b", 3)
        queue.exist(b"a")
        queue.delete(b"a")
        queue.list_keys()
        stats = card.stats()
        del stats["commands"]["admin"]
        assert stats["commands"] == {"store": 1, "retrieve": 2, "exist": 1, "delete": 1, "list": 1}
        assert (stats["bytes_in"], stats["bytes_out"], stats["retrieve_misses"]) == (5, 3, 1)
        assert (stats["keys"], stats["bytes"], stats["receive_bytes"]) == (0, 0, 0)


def test_memory_for_stores_is_bounded(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    """R2Ts are limited by --buffer-memory, and every store eventually completes."""
    extra = ("--buffer-memory", "24M", "--max-value", "1M")
    with Card(tmp_path, loopback_net.host(1), extra=extra) as card, card.host() as host:
        queues = [host.queue(), host.queue()]
        for number in range(12):
            entry = nvme.kv(nvme.STORE, b"k%d" % number, MIB)
            queues[number % 2].submit(entry, payload(MIB, number), in_capsule=False)
        wait_until(lambda: card.stats()["receive_bytes"] == 4 * MIB, "each connection holds its share, 2 MiB")
        for number in range(12):
            assert queues[number // 6].complete()[1].status == 0
        assert all(
            queues[0].retrieve(b"k%d" % number, MIB).data == payload(MIB, number) for number in range(12)
        )
        assert card.stats()["receive_bytes"] == 0


def test_memory_for_capsules_is_bounded(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    """Each connection holds at most one partial capsule, charged to --buffer-memory."""
    extra = ("--buffer-memory", "64M", "--max-value", "512K", "--in-capsule", "1M")
    size = 512 * KIB
    with Card(tmp_path, loopback_net.host(1), extra=extra) as card, card.host() as host:
        assert in_capsule_bytes(host) == MIB
        stuck = [host.queue() for _ in range(8)]
        for queue in stuck:
            entry = nvme.kv(nvme.STORE, b"stuck", size, in_capsule=True)
            queue.wire.socket.sendall(queue.wire.frame(CMD, entry, bytes(size))[:-1])
        assert memory_held(card) == 8 * size
        with card.host(Options(timeout=20.0)) as other:
            queue = other.queue()
            for number in range(4):
                value = payload(size - number, number)
                assert queue.store(b"n%d" % number, value, in_capsule=number % 2 == 0).status == 0
                assert queue.retrieve(b"n%d" % number, size).data == value
            held, completion = run_and_measure(
                card, queue, nvme.kv(nvme.STORE, b"long", size + 16, in_capsule=True), bytes(size + 16)
            )
            assert (held, completion.status) == (8 * size, 0x85 | DNR), "exceeds --max-value"
        stuck[0].wire.socket.sendall(b"\0")
        assert stuck[0].complete()[1].status == 0
        assert memory_held(card) == 7 * size
        for queue in stuck[1:]:
            queue.wire.close()
        wait_until(lambda: card.stats()["receive_bytes"] == 0, "the receive budget is released")


@pytest.mark.parametrize(
    ("command", "entry"),
    [("retrieve", nvme.kv(nvme.RETRIEVE, b"long", 1)), ("list", nvme.kv(nvme.LIST, b"", 8 * MIB))],
    ids=["retrieve", "list"],
)
def test_memory_for_unread_responses_is_bounded(
    tmp_path: Path, loopback_net: LoopbackNet, command: str, entry: bytes
) -> None:
    """Short responses must not pin large buffers."""
    extra = ("--file", str(tmp_path / "card.data"), "--file-readers", "2")
    with Card(tmp_path, loopback_net.host(1), capacity="256M", extra=extra) as card, card.host() as host:
        queue = host.queue(sqsize=1023)
        assert queue.store(b"long", payload(7 * MIB)).status == 0
        queue.wire.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        queue.submit(nvme.kv(nvme.RETRIEVE, b"long", 7 * MIB))
        before, counted = card.allocated_bytes(), card.stats()["commands"][command]
        for _ in range(120):
            queue.submit(entry)
        wait_until(lambda: card.stats()["commands"][command] >= counted + 120, "all were read", 30)
        wait_until(lambda: card.stats()["store_waiting"] == 0, "all completed")
        assert card.allocated_bytes() < before + 64 * MIB


def test_stalled_host_does_not_starve_others(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    extra = ("--buffer-memory", "16M", "--max-value", "1M", "--stall-timeout-ms", "600000")
    with Card(tmp_path, loopback_net.host(1), extra=extra) as card, card.host() as host:
        silent = [host.queue() for _ in range(6)]
        for queue in silent:
            for number in range(4):
                queue.submit(nvme.kv(nvme.STORE, b"k%d" % number, MIB), bytes(MIB), in_capsule=False)
        wait_until(lambda: card.stats()["receive_bytes"] >= 4 * MIB, "the host has used up its share")
        with card.host(Options(source=loopback_net.host(2))) as other:
            queue = other.queue()
            for number in range(5):
                assert queue.store(b"n%d" % number, payload(MIB, number)).status == 0
        waiting = silent[0].submit(nvme.kv(nvme.STORE, b"waits", MIB), in_capsule=False)
        wait_until(lambda: card.stats()["commands"]["store"] == 6 * 4 + 5 + 1, "the card has the last store")
        assert host.admin.command(sqe(0x08, cdw=(1 | waiting << 16,))).result == 0, "no R2T was sent yet"
        assert silent[0].complete(waiting)[1].code == nvme.ABORTED


@pytest.mark.parametrize("use", ["read", "transfer", "capsule"])
def test_stalled_connection_gives_way_to_one_that_waits(
    tmp_path: Path, loopback_net: LoopbackNet, use: str
) -> None:
    """Each budget holds one value. The stall timeout itself, of 30 s, does not count in `stalls`."""
    value = payload(256 * KIB if use == "capsule" else 8 * MIB)
    extra = ("--buffer-memory", "1M", "--memory-limit", "160M")
    with Card(tmp_path, loopback_net.host(1), extra=extra) as card, card.host() as host:
        stalled, healthy = host.queue(), host.queue()
        assert healthy.store(b"key", value).status == 0
        if use == "read":
            stalled.submit(nvme.kv(nvme.RETRIEVE, b"key", len(value)))
        elif use == "transfer":
            stalled.submit(nvme.kv(nvme.STORE, b"other", len(value)), in_capsule=False)
        else:
            entry = nvme.kv(nvme.STORE, b"other", len(value), in_capsule=True)
            stalled.wire.socket.sendall(stalled.wire.frame(CMD, entry, value)[:-1])
        held = "send_bytes" if use == "read" else "receive_bytes"
        wait_until(lambda: card.stats()[held] == len(value), "the stalled connection holds the budget")
        assert healthy.store(b"key", value, in_capsule=use == "capsule").status == 0
        assert healthy.retrieve(b"key", len(value)).data == value
        assert card.stats()["stalls"] == 1


def test_queues_of_each_controller_are_spread_over_the_threads(
    tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    with Card(tmp_path, loopback_net.host(1), extra=("--threads", "4")) as card, card.host() as host:
        queues = [host.queue()]
        with card.host() as other:
            # Connecting in turn would give each controller half of the threads under round robin.
            for _ in range(3):
                other.queue()
                queues.append(host.queue())
            assert queues[0].store(b"key", payload(MIB)).status == 0
            assert all(queue.retrieve(b"key", MIB).data == payload(MIB) for queue in queues)
            threads = card.stats()["threads"]
            assert [thread["bytes_out"] for thread in threads] == [MIB] * 4
            assert sorted(thread["queues"] for thread in threads) == [1, 2, 2, 2]
        card.wait_connections(5)
        assert [thread["queues"] for thread in card.stats()["threads"]] == [1] * 4
