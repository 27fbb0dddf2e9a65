"""Both NVMe-oF backends on software cards over NVMe/TCP."""

import os
import random
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from akv_client import Client, Status

from dataplane.resources import hugepage_problems
from tests.support.addresses import LoopbackNet
from tests.support.backends import needs_spdk
from tests.support.blocks import (
    KIB,
    MIB,
    count_hits,
    random_keys,
    region_buffers,
    store_blocks,
    store_on_each_card,
)
from tests.support.dataplane import Dataplane, TestCard
from tests.support.procs import START, mark_logs, wait_until
from tests.support.softcard import Card

SERIALS = ("L0P0", "L0P1", "L1P0")


def start_card(directory: Path, net: LoopbackNet, serial: str) -> Card:
    return Card(
        directory / serial, net.host(11), serial=serial, extra=("--file", str(directory / f"{serial}.data"))
    )


@pytest.fixture
def cards(tmp_path: Path, loopback_net: LoopbackNet) -> Iterator[list[Card]]:
    with ExitStack() as stack:
        yield [stack.enter_context(start_card(tmp_path, loopback_net, serial)) for serial in SERIALS]


@pytest.fixture
def dataplane(tmp_path: Path, cards: list[Card], backend: str) -> Iterator[Dataplane]:
    with Dataplane(tmp_path, storage_backend=backend) as process:
        process.apply([TestCard.of(card) for card in cards])
        yield process


@pytest.fixture
def client(dataplane: Dataplane) -> Iterator[Client]:
    with dataplane.client() as connected:
        yield connected


def test_round_trip_of_every_size(dataplane: Dataplane, client: Client, backend: str) -> None:
    for size in (1, 4000, 4096, 300_000, MIB, 16 * MIB, 18 * MIB):
        [(key, payload)] = store_blocks(client, 1, size).items()
        unaligned = client.allocate(size + 1).view[1:]
        assert client.get([key], [unaligned]) == [(Status.OK, size)]
        assert bytes(unaligned) == payload
        assert client.delete([key]) == [True]
        assert client.exists([key]) == [False]
    assert dataplane.counter("hits") == 7
    name = {"kv-nvme": "NVMeTcpBackend", "kv-spdk": "NVMeSpdkBackend"}[backend]
    assert (
        dataplane.running.wait_event(f"Initializing {name} with 3 storage devices", after=START)["level"]
        == "info"
    )


def test_full_batch(client: Client) -> None:
    blocks = store_blocks(client, 4096, KIB)
    keys, buffers = list(blocks), region_buffers(client, 4096, KIB)
    assert client.match_prefix(keys) == 4096
    assert client.match_prefix([*keys[:4000], "absent", *keys[4001:]]) == 4000
    assert {result.status for result in client.get(keys, buffers)} == {Status.OK}
    assert b"".join(buffers) == b"".join(blocks.values())


def test_killed_card_loses_only_its_blocks_and_returns_on_a_new_port(
    dataplane: Dataplane, cards: list[Card], client: Client, tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    blocks = store_on_each_card(dataplane, client, 8)
    assert [count_hits(client, blocks[serial]) for serial in SERIALS] == [8, 8, 8]
    cards[0].kill()
    dataplane.wait_active(set(SERIALS[1:]))
    assert [count_hits(client, blocks[serial]) for serial in SERIALS] == [0, 8, 8]
    with start_card(tmp_path, loopback_net, SERIALS[0]) as restarted:
        dataplane.apply([TestCard.of(card) for card in (restarted, *cards[1:])])
        assert [count_hits(client, blocks[serial]) for serial in SERIALS] == [8, 8, 8]


def test_different_card_at_the_planned_address_is_not_used(
    dataplane: Dataplane, cards: list[Card], client: Client, tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    blocks = store_on_each_card(dataplane, client, 4)

    def redirect_first_card(target: Card, state: str, fault: str) -> None:
        dataplane.apply(
            [TestCard(SERIALS[0], *target.address), *map(TestCard.of, cards[1:])], wait_active=False
        )
        wait_until(lambda: (card := dataplane.card(SERIALS[0])).state == state and card.fault == fault, fault)
        dataplane.wait_active(set(SERIALS[1:]))
        assert [count_hits(client, blocks[serial]) for serial in SERIALS] == [0, 4, 4]

    redirect_first_card(cards[1], "backoff", "refused")
    with Card(tmp_path / "other", loopback_net.host(21), serial="L9P9", nqn=cards[0].nqn) as same_nqn:
        redirect_first_card(same_nqn, "wrong-serial", "wrong-serial")


def test_status_and_connections_follow_the_plan(
    dataplane: Dataplane, cards: list[Card], client: Client
) -> None:
    store_blocks(client, 30)
    status = dataplane.status()
    assert status.backend == dataplane.settings["storage_backend"]
    assert all(card.state == "live" and card.path.startswith("tcp") for card in status.cards)
    assert sum(card.metrics["puts_total"] for card in status.cards) == 30

    dataplane.apply([TestCard.of(card, routable=card.serial != "L0P1") for card in cards])
    assert [card.serial for card in dataplane.status().cards if not card.active] == ["L0P1"]

    assert cards[0].stats()["connections"] > 0
    dataplane.apply([TestCard.of(card) for card in cards[1:]])
    cards[0].wait_connections(0)
    wait_until(lambda: {card.serial for card in dataplane.status().cards} == set(SERIALS[1:]), "two cards")


@pytest.mark.parametrize("digests", ["none", "prefer", "require"])
def test_card_that_requires_digests(tmp_path: Path, loopback_net: LoopbackNet, digests: str) -> None:
    with (
        Card(tmp_path, loopback_net.host(11), extra=("--digests", "require")) as card,
        Dataplane(tmp_path, nvme_tcp_digests=digests) as dataplane,
        dataplane.client() as client,
    ):
        dataplane.apply([TestCard.of(card)], wait_active=digests != "none")
        if digests == "none":
            wait_until(lambda: dataplane.card(card.serial).last_error, "the card rejects the connection")
            assert not dataplane.card(card.serial).active
        else:
            assert count_hits(client, store_blocks(client, 1, 192 * KIB)) == 1


def test_block_is_overwritten_and_deleted(client: Client) -> None:
    block = store_blocks(client, 1, 64 * KIB)
    [key] = block
    assert count_hits(client, block) == 1
    assert client.exists([key]) == [True]

    block[key] = os.urandom(64 * KIB)
    client.put([key], [block[key]])
    assert count_hits(client, block) == 1
    client.delete([key])
    assert count_hits(client, block) == 0
    assert client.exists([key]) == [False]


def test_prefix_ends_at_the_first_evicted_block(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    count = 4096
    with (
        Card(tmp_path, loopback_net.host(11), capacity="2M") as card,
        Dataplane(tmp_path) as dataplane,
        dataplane.client() as client,
    ):
        dataplane.apply([TestCard.of(card)])
        keys, buffers = random_keys(count), region_buffers(client, count, 512)
        assert set(client.put(random.sample(keys, count), buffers)) == {Status.OK}
        present = client.exists(keys)
        assert present == [result.status is Status.OK for result in client.get(keys, buffers)]
        assert 0 < sum(present) < count
        for start in [0, *random.sample(range(count), 50)]:
            assert client.match_prefix(keys[start:]) == [*present[start:], False].index(False)


@needs_spdk
def test_backends_read_each_others_values(tmp_path: Path, cards: list[Card]) -> None:
    with (
        Dataplane(tmp_path / "nvme") as nvme,
        Dataplane(tmp_path / "spdk", storage_backend="kv-spdk", thread_pool_size=2) as spdk,
    ):
        for dataplane in (nvme, spdk):
            dataplane.apply([TestCard.of(card) for card in cards])
        for source, destination in ((nvme, spdk), (spdk, nvme)):
            with source.client() as writer, destination.client() as reader:
                for size in (1, 4097, 2 * MIB, 16 * MIB, 18 * MIB):
                    assert count_hits(reader, store_blocks(writer, 2, size)) == 2


def test_attaching_a_hung_card_does_not_stop_io(
    dataplane: Dataplane, cards: list[Card], client: Client
) -> None:
    dataplane.apply([TestCard.of(cards[0])])
    blocks = store_blocks(client, 4)
    cards[1].suspend()
    dataplane.apply([TestCard.of(card) for card in cards], wait_active=False)
    dataplane.wait_active({SERIALS[0], SERIALS[2]})

    def timed_out() -> bool:
        assert count_hits(client, blocks | store_blocks(client, 1)) == 5
        return dataplane.card(SERIALS[1]).fault == "hung"

    wait_until(timed_out, "the attempt to time out")
    cards[1].resume()
    dataplane.wait_active(set(SERIALS))


@pytest.mark.skipif(bool(hugepage_problems(16 * MIB)), reason="needs 8 free hugepages")
def test_arenas_use_hugepages_up_to_the_limit(tmp_path: Path, cards: list[Card], backend: str) -> None:
    with Dataplane(tmp_path, storage_backend=backend, hugepages_size=16 * MIB) as dataplane:
        dataplane.apply([TestCard.of(cards[0])])
        mark = mark_logs()
        with dataplane.client(arena_bytes=15 * MIB) as huge, dataplane.client() as ordinary:
            assert count_hits(ordinary, store_blocks(huge, 4, MIB)) == 4
            assert count_hits(huge, store_blocks(ordinary, 4, MIB)) == 4
            status = Path(f"/proc/{dataplane.running.pid}/status").read_text()
            assert int(status.partition("HugetlbPages:")[2].split()[0]) > 0
            dataplane.running.wait_event("arena_without_hugepages", after=mark)
        assert "akv-session" not in Path("/proc/self/maps").read_text()
