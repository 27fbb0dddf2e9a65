"""One host cannot use up a software card's connections, memory or thread."""

from __future__ import annotations

import resource
import select
import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from controlplane.base.programs import find_program
from tests.support import nvme_tcp as nvme
from tests.support.addresses import LoopbackNet
from tests.support.nvme_tcp import Queue
from tests.support.nvme_wire import CMD, Options
from tests.support.procs import START, mark_logs, wait_until
from tests.support.softcard import Card, softcard_program

MIB = 1 << 20
CONTROLLER_BUSY = 0x181
RESERVE = 64
NO_TIMEOUTS = ("--handshake-timeout-ms", "600000", "--stall-timeout-ms", "600000")


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def greedy(loopback_net: LoopbackNet) -> Options:
    return Options(source=loopback_net.host(2))


@pytest.fixture
def descriptors() -> Iterator[int]:
    """Raise this process's open file limit as far as possible."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    yield hard
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def connect_status(card: Card, options: Options | None = None) -> int:
    with Queue(card.address, options) as queue:
        return queue.connect(card.nqn).code


def test_default_limit_fits_1000_gateways_of_eight_workers(
    tmp_path: Path, loopback_net: LoopbackNet, stack: ExitStack, descriptors: int
) -> None:
    if descriptors < 10_000:
        pytest.skip("the open file limit is too low")
    card = stack.enter_context(Card(tmp_path, loopback_net.host(1)))
    for _ in range(1000):
        host = stack.enter_context(card.host())
        for _ in range(8):
            assert host.queue().exist(b"key") == nvme.KEY_ABSENT
    assert (card.stats()["connections"], card.stats()["refused"]) == (9000, 0)
    assert card.resident_bytes() < 200 * MIB


def test_connect_beyond_the_limit_is_answered_and_logged(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    with Card(tmp_path, loopback_net.host(1), extra=("--max-connections", "2", *NO_TIMEOUTS)) as card:
        mark = mark_logs()
        with card.host() as host, Queue(card.address) as surplus:
            queue = host.queue()
            assert surplus.connect(card.nqn, qid=2, cntlid=host.cntlid).code == CONTROLLER_BUSY
            assert {connect_status(card) for _ in range(2 * RESERVE)} == {CONTROLLER_BUSY}
            assert queue.exist(b"key") == nvme.KEY_ABSENT
        logged = card.wait_event("connection_limit_reached", after=mark)
        assert logged["max_connections"] == 2
        assert "--max-connections" in logged["remedy"]
        card.wait_connections(0)
        assert connect_status(card) == 0


def test_limit_shrinks_to_the_open_file_limit(
    tmp_path: Path, loopback_net: LoopbackNet, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    wrapper = tmp_path / "limited"
    wrapper.write_text(f'#!/bin/sh\nulimit -n 150\nexec {softcard_program()} "$@"\n')
    wrapper.chmod(0o755)
    monkeypatch.setenv("AKV_SOFTCARD", str(wrapper))
    card = stack.enter_context(Card(tmp_path, loopback_net.host(1), extra=("--threads", "3", *NO_TIMEOUTS)))
    assert card.wait_event("descriptor_limit_low", after=START)["max_connections"] == 10
    for _ in range(10):
        stack.enter_context(card.host())
    for _ in range(200):
        stack.enter_context(socket.create_connection(card.address))
    assert connect_status(card) == CONTROLLER_BUSY
    assert card.stats()["max_connections"] == 10


def test_strangers_take_no_slots_and_little_of_the_thread(
    tmp_path: Path, loopback_net: LoopbackNet, stack: ExitStack, greedy: Options
) -> None:
    """Threat model: a network attacker cannot exhaust a card's connections, or crash the card."""
    akv_nvme, secret = find_program("akv-nvme"), tmp_path / "secret"
    secret.touch(0o600)
    secret.write_bytes(subprocess.check_output([akv_nvme, "gen-dhchap-key"]))
    extra = ("--max-connections", "400", "--dhchap-secret-file", str(secret), *NO_TIMEOUTS)
    card = stack.enter_context(Card(tmp_path, loopback_net.host(1), extra=extra))
    slow = stack.enter_context(Queue(card.address))
    strangers = [stack.enter_context(Queue(card.address, greedy)) for _ in range(600)][-400:]
    assert all(stranger.connect(card.nqn).code == 0 for stranger in strangers)
    assert card.stats()["connections"] == 400 + RESERVE
    assert slow.connect(card.nqn).code == 0, "the oldest handshake, but of another host"

    # AUTH_Negotiate with SHA-256 and the largest group that the card accepts.
    negotiate = struct.pack("<BBxxHBB BxBB30s30s", 0, 0, 1, 0, 1, 1, 1, 1, b"\x01", b"\x03")
    send = nvme.sqe(0x7F, nsid=5, data=nvme.sgl(nvme.IN_CAPSULE, 72), cdw=(0xE9010100, 72))
    for stranger in strangers:
        stranger.submit(send, negotiate)
    assert slow.command(send, negotiate).code == 0
    assert unanswered(strangers) > 0, "their key exchanges wait, and the other host's does not"

    address = ("--traddr", card.address[0], "--trsvcid", str(card.address[1]), "--nqn", card.nqn)
    subprocess.run([akv_nvme, "identify", *address, "--dhchap-secret-file", secret], check=True, timeout=60)


def unanswered(queues: list[Queue]) -> int:
    poller = select.poll()
    for queue in queues:
        poller.register(queue.wire.socket, select.POLLIN)
    return len(queues) - len(poller.poll(0))


def test_silent_host_gives_way_at_the_limit(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    extra = ("--max-connections", "2", "--stall-timeout-ms", "300")
    with Card(tmp_path, loopback_net.host(1), extra=extra) as card, card.host() as silent:
        silent.queue()
        wait_until(lambda: connect_status(card) == 0, "a slot")
        assert silent.admin.wire.socket.recv(1) == b""


def test_hosts_that_ask_for_many_queues_leave_room_for_later_ones(
    tmp_path: Path, loopback_net: LoopbackNet, stack: ExitStack
) -> None:
    extra = ("--max-connections", "100", *NO_TIMEOUTS)
    card = stack.enter_context(Card(tmp_path, loopback_net.host(1), extra=extra))
    ask_for_32_queues = nvme.sqe(0x09, cdw=(0x07, 31 << 16 | 31))
    replies = [stack.enter_context(card.host()).admin.command(ask_for_32_queues) for _ in range(4)]
    assert [(reply.result & 0xFFFF) + 1 for reply in replies] == [32, 16, 4, 4]


def test_host_with_most_slots_gives_way_at_the_limit(
    tmp_path: Path, loopback_net: LoopbackNet, stack: ExitStack, greedy: Options
) -> None:
    """Threat model: a gateway cannot take all of a card's connections or memory from one address."""
    extra = ("--max-connections", "260", *NO_TIMEOUTS)
    card = stack.enter_context(Card(tmp_path, loopback_net.host(1), extra=extra))
    for _ in range(260):
        stack.enter_context(card.host(greedy))
    assert connect_status(card, greedy) == CONTROLLER_BUSY
    other = stack.enter_context(card.host())
    assert [other.queue().exist(b"key") for _ in range(3)] == [nvme.KEY_ABSENT] * 3
    assert connect_status(card) == CONTROLLER_BUSY, "a host keeps 256 connections"
    assert connect_status(card, greedy) == CONTROLLER_BUSY


def test_reconnecting_host_cannot_fill_the_queue_of_a_hung_drive(
    tmp_path: Path, loopback_net: LoopbackNet, stack: ExitStack, greedy: Options
) -> None:
    extra = ("--file", str(tmp_path / "card.data"), *NO_TIMEOUTS)
    card = stack.enter_context(Card(tmp_path, loopback_net.host(1), capacity="256M", extra=extra))
    other = stack.enter_context(card.host()).queue()
    assert other.store(b"big", bytes(8 * MIB)).status == 0
    card.fault("file-read", "hang")
    for _ in range(60):
        with card.host(greedy) as host:
            queue = host.queue()
            queue.submit(nvme.kv(nvme.RETRIEVE, b"big", 8 * MIB))
            assert other.exist(b"big") == 0
    assert card.stats()["store_waiting"] == 32, "256 MiB"
    assert other.store(b"new", b"value").status == 0
    waiting = stack.enter_context(card.host(greedy)).queue()
    waiting.submit(nvme.kv(nvme.EXIST, b"new"))
    card.fault("clear")
    assert waiting.complete()[1].status == 0


def test_values_under_way_are_bounded_per_host(
    tmp_path: Path, loopback_net: LoopbackNet, stack: ExitStack, greedy: Options
) -> None:
    """Threat model: a gateway cannot take all of a card's connections or memory from one address."""
    card = stack.enter_context(Card(tmp_path, loopback_net.host(1), extra=NO_TIMEOUTS))
    host = stack.enter_context(card.host(greedy))
    for _ in range(60):
        host.queue().submit(nvme.kv(nvme.STORE, b"key", 8 * MIB), in_capsule=False)
    wait_until(lambda: card.stats()["commands"]["store"] == 60, "all stores have arrived")
    assert card.stats()["receive_bytes"] == 256 * MIB
    assert stack.enter_context(card.host()).queue().store(b"key", bytes(MIB)).status == 0


def test_long_lists_take_turns_with_other_hosts(
    tmp_path: Path, loopback_net: LoopbackNet, stack: ExitStack, greedy: Options
) -> None:
    card = stack.enter_context(Card(tmp_path, loopback_net.host(1), extra=NO_TIMEOUTS))
    other = stack.enter_context(card.host()).queue()
    for batch in range(200):
        keys = [b"%16d" % (batch * 100 + number) for number in range(100)]
        other.wire.socket.sendall(b"".join(other.wire.frame(CMD, nvme.kv(nvme.STORE, key)) for key in keys))
        assert all(other.complete()[1].status == 0 for _ in keys)
    host = stack.enter_context(card.host(greedy))
    queues = [host.queue() for _ in range(15)]
    for queue in queues:
        queue.wire.socket.sendall(queue.wire.frame(CMD, nvme.kv(nvme.LIST, b"", 8 * MIB)) * 40)
    assert other.exist(b"absent") == nvme.KEY_ABSENT
    assert unanswered(queues) > 0
