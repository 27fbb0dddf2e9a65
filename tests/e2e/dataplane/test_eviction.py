"""Full software cards behind real gateways: what is evicted, and what a repeated PUT costs."""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import pytest
from akv_client import Client, Status

from akv.cli.local import LocalCard, LocalCluster
from akv.cli.replay.replayer import Replayer, block_value
from tests.support.procs import wait_until

KIB, MIB = 1 << 10, 1 << 20
BLOCK = 64 * KIB
FRAGMENTED = ("--max-value", "36K")  # Two fragments per block.
SELF_TEST_BYTES = 8 * KIB  # The end of a card's file, which the card rewrites every second.

both_stores = pytest.mark.parametrize("store", ["memory", "file"])


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    settings = {"lookup_timeout_ms": 30_000, "io_timeout_ms": 60_000}
    with LocalCluster(cards=0, gateways=2, settings=settings) as running:
        yield running


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[Client]:
    with cluster.gateway.connect(timeout=120) as connected:
        yield connected


@pytest.fixture
def observer(cluster: LocalCluster) -> Iterator[Client]:
    """A client of the other gateway."""
    with cluster.gateways[1].connect(timeout=120) as connected:
        yield connected


@contextmanager
def new_cards(
    cluster: LocalCluster, store: str, capacity: int, options: Sequence[str] = (), count: int = 1
) -> Iterator[list[LocalCard]]:
    options = [*options, "--direct"] if store == "direct" else options
    cards = [cluster.add_card(capacity, persistent=store != "memory", options=options) for _ in range(count)]
    try:
        cluster.wait_active()
        yield cards
    finally:
        for card in cards:
            cluster.forget_card(card)
            if card.file:
                card.file.unlink()


def chain(blocks: int) -> list[bytes]:
    return [os.urandom(32) for _ in range(blocks)]


def put(client: Client, keys: list[bytes], prefix: Sequence[bytes] = (), size: int = BLOCK) -> list[bytes]:
    assert client.put(keys, [block_value(key, size) for key in keys], prefix=prefix) == [Status.OK] * len(
        keys
    )
    return keys


def fill(client: Client, total_bytes: int) -> list[list[bytes]]:
    return [put(client, chain(16)) for _ in range(total_bytes // (16 * BLOCK))]


def usable(client: Client, chains: Sequence[list[bytes]], size: int = BLOCK) -> int:
    """Return the number of blocks that a lookup finds, all of which must read back correctly."""
    replayer = Replayer(client, size)
    for keys in chains:
        replayer.serve(keys, store=False)
    assert replayer.totals.hit_blocks == replayer.totals.matched_blocks
    return replayer.totals.hit_blocks


@both_stores
@pytest.mark.parametrize(
    ("writer", "length", "size", "cards", "options"),
    [
        pytest.param("appends", 140, BLOCK, 1, (), id="just-over-capacity"),
        pytest.param("appends", 400, 4 * KIB, 1, (), id="three-times-capacity"),
        pytest.param("refills", 160, 4 * KIB, 1, (), id="evicted-blocks-stored-again"),
        pytest.param("appends", 200, 4 * KIB, 3, (), id="three-cards"),
        pytest.param("omits prefix", 140, 4 * KIB, 2, (), id="no-prefix"),
        pytest.param("appends", 140, BLOCK, 1, FRAGMENTED, id="fragmented"),
    ],
)
def test_resident_blocks_of_growing_chains_are_usable(
    *,
    cluster: LocalCluster,
    client: Client,
    store: str,
    writer: str,
    length: int,
    size: int,
    cards: int,
    options: Sequence[str],
) -> None:
    chains = [chain(length) for _ in range(8)]
    with new_cards(cluster, store, 1024 * size // cards, options, cards) as added:
        for end in range(10, length + 1, 10):
            for keys in chains:
                found = client.match_prefix(keys[:end])
                start = found if writer == "refills" else end - 10
                put(client, keys[start:end], [] if writer == "omits prefix" else keys[:start], size)
        resident = sum(card.stats()["keys"] for card in added) / (2 if options else 1)
        assert sum(card.stats()["evictions"] for card in added) > 0
        used = sum(card.stats()["keys"] > 0 for card in added)  # Hashing may give a card no chain.
        found = usable(client, chains, size)
    print(f"{found} of {resident} resident blocks are usable")
    assert resident > 400 * used / cards
    assert found >= 0.8 * resident


@both_stores
@pytest.mark.parametrize(
    ("use", "capacity", "options"),
    [("read", 64 * MIB, ()), ("read", 12 * MIB, FRAGMENTED), ("lookup", 12 * MIB, ())],
)
def test_prefix_in_use_stays_on_the_card(
    *,
    cluster: LocalCluster,
    client: Client,
    observer: Client,
    store: str,
    use: str,
    capacity: int,
    options: Sequence[str],
) -> None:
    with new_cards(cluster, store, capacity, options):
        prefix = put(client, chain(32))
        assert usable(client, [prefix]) == 32
        for _ in range(80):
            assert (usable(client, [prefix]) if use == "read" else client.match_prefix(prefix)) == 32
            put(observer, chain(capacity // 16 // BLOCK))
        assert usable(observer, [prefix]) == 32


@pytest.mark.parametrize(
    ("store", "capacity", "options"),
    [
        ("direct", 512 * MIB, ()),
        ("file", 32 * MIB, ()),
        ("file", 32 * MIB, FRAGMENTED),
        ("memory", 32 * MIB, ()),
    ],
)
def test_repeated_puts_cost_no_capacity_and_no_write(
    *,
    cluster: LocalCluster,
    client: Client,
    observer: Client,
    store: str,
    capacity: int,
    options: Sequence[str],
) -> None:
    with new_cards(cluster, store, capacity, options) as (card,):
        chains = fill(client, capacity * 5 // 8)

        def writes() -> tuple[int, int, int]:
            content = memoryview(card.file.read_bytes() if card.file else b"")[:-SELF_TEST_BYTES]
            return card.stats()["bytes_in"], card.stats()["file_bytes_written"], zlib.crc32(content)

        before = writes()
        for writer in [client, observer] * 16:
            for keys in chains[: len(chains) // 20]:
                put(writer, keys)
        assert writes() == before
        assert card.stats()["evictions"] == 0
        assert all(observer.match_prefix(keys) == len(keys) for keys in chains)


@both_stores
@pytest.mark.parametrize(
    ("blocks", "options", "kept"), [(26, (), 26), (70, (), 70), (26, ("--share-timeout-s", "0"), 0)]
)
def test_namespace_under_its_fair_share_keeps_its_data(
    *, cluster: LocalCluster, client: Client, store: str, blocks: int, options: Sequence[str], kept: int
) -> None:
    with (
        new_cards(cluster, store, 256 * BLOCK, options) as (card,),
        cluster.gateway.connect("neighbour", timeout=120) as neighbour,
    ):
        keys = put(client, chain(blocks))
        fill(neighbour, 2 * card.capacity)
        if card.file:
            card.kill()
            cluster.wait_active()
            card.start()
            cluster.wait_active()
        newest = fill(neighbour, 2 * card.capacity)[-2:]
        assert usable(client, [keys]) == kept
        assert usable(neighbour, newest) == 32


@pytest.mark.parametrize("options", [(), FRAGMENTED], ids=["whole", "fragmented"])
def test_block_that_is_deleted_after_its_eviction_does_not_return(
    cluster: LocalCluster, client: Client, options: Sequence[str]
) -> None:
    capacity = 16 * MIB
    with new_cards(cluster, "file", capacity, options) as (card,):
        keys = chain(3 * capacity // 2 // BLOCK)
        for count, key in enumerate(keys, 1):
            put(client, [key])
            client.exists(keys[:count:4])  # These blocks keep the segments of the evicted ones in the log.
        evicted = [key for key, exists in zip(keys, client.exists(keys), strict=True) if not exists]
        assert all(client.delete(evicted[::2]))
        card.stop()
        card.start()
        cluster.wait_active()
        wait_until(lambda: any(client.exists(evicted[1::2])), "the evicted blocks that were not deleted")
        assert not any(client.exists(evicted[::2]))


def test_copied_prefix_outlives_the_chats_behind_it(cluster: LocalCluster, client: Client) -> None:
    with new_cards(cluster, "memory", MIB, count=2) as cards:
        copied_before = client.stats()["prefix_blocks_copied"]
        system = put(client, chain(8), size=4 * KIB)
        for _ in range(200):
            put(client, chain(8), system, 4 * KIB)
        assert all(card.stats()["evictions"] > 0 for card in cards)
        assert client.stats()["prefix_blocks_copied"] - copied_before == len(system)
