"""The memory tier with a real card, for tenants, several gateways and the connectors' stores."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from akv_client import Client, Status
from akv_client.connector_options import ConnectorOptions
from akv_client.identity.keys import part_key
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.parts import Part
from akv_client.transfer.writer import StoreResult
from akv_client.values import MEMORY_CARD

from tests.support.blocks import KIB, MIB, count_hits, random_keys, store_blocks
from tests.support.dataplane import Dataplane, TestCard
from tests.support.procs import DEFAULT_TIMEOUT, wait_until
from tests.support.softcard import Card

pytestmark = pytest.mark.usefixtures("steady_memory")

SECRET = bytes(range(32))
TIER = 48 * MIB
BLOCK = 100 * KIB


@pytest.fixture(scope="module")
def card(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Card]:
    with Card(tmp_path_factory.mktemp("card"), "127.0.0.1", capacity="4M") as started:
        yield started


@pytest.fixture(scope="module")
def secret_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    file = tmp_path_factory.mktemp("secret") / "secret"
    file.write_text(SECRET.hex())
    return file


def start_gateway(directory: Path, **settings: Any) -> Dataplane:
    secrets = directory / "secrets.yaml"
    secrets.touch(0o600)
    secrets.write_text("".join(f'{name}: "{SECRET.hex()}"\n' for name in ("vault", "signed", "default")))
    namespaces = {"vault": {"encrypt": True}}
    return Dataplane(directory, namespace_secrets=str(secrets), namespaces=namespaces, **settings)


@pytest.fixture(scope="module")
def gateway(card: Card, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dataplane]:
    with start_gateway(
        tmp_path_factory.mktemp("gateway"), memory_tier_size=TIER, thread_pool_size=2
    ) as started:
        started.apply([TestCard.of(card)])
        with started.client(secret=SECRET, immutable_values=True):
            started.wait_for_memory_pages(TIER - 2 * MIB)
        yield started


@pytest.fixture(scope="module")
def other(card: Card, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    """A client of a second gateway, which has no memory tier and so shows what the card has."""
    with start_gateway(tmp_path_factory.mktemp("other")) as started:
        started.apply([TestCard.of(card)])
        with started.client(secret=SECRET) as client:
            yield client


@pytest.fixture
def store(gateway: Dataplane, card: Card, secret_file: Path) -> Iterator[BlockStore]:
    options = ConnectorOptions(
        str(gateway.client_socket), secret_file=str(secret_file), lookup_timeout=60, io_timeout=60
    )
    with closing(BlockStore(options, 4 * MIB)) as connected:
        wait_until(lambda: connected.available, "the connection")
        yield connected
    card.fault("clear")


class Prompt:
    def __init__(self, count: int = 4) -> None:
        self.hashes = random_keys(count)
        self.blocks = {part_key(each, b"kv"): os.urandom(BLOCK) for each in self.hashes}
        self.keys = list(self.blocks)
        self.parts = {b"kv": Part(dict(enumerate(memoryview(each) for each in self.blocks.values())))}

    def is_in_memory(self, store: BlockStore) -> bool:
        found = store.run(store.match_prefix(self.keys, math.inf))
        return found.card == MEMORY_CARD and found.memory_keys == b"\1" * len(self.keys)


@pytest.mark.parametrize("namespace", ["vault", "signed"])
def test_sealed_values_are_served_only_to_their_namespace_until_a_clear(
    gateway: Dataplane, namespace: str
) -> None:
    with (
        gateway.client(namespace, secret=SECRET, immutable_values=True) as owner,
        gateway.client(secret=SECRET, immutable_values=True) as neighbour,
    ):
        blocks = store_blocks(owner, 3, BLOCK)
        hits = gateway.counter("memory_hits")
        assert count_hits(owner, blocks) == gateway.counter("memory_hits") - hits == 3
        assert count_hits(neighbour, blocks) == 0
        assert owner.clear_namespace()
        assert count_hits(owner, blocks) == 0


def test_value_changed_through_another_gateway_is_not_served(gateway: Dataplane, other: Client) -> None:
    with gateway.client(secret=SECRET) as client:
        blocks = store_blocks(client, 2)
        assert count_hits(client, blocks) == 2
        replaced, deleted = blocks
        assert other.put([replaced], [b"new"]) == [Status.OK]
        assert other.delete([deleted]) == [True]
        assert count_hits(client, {replaced: b"new", deleted: blocks[deleted]}) == 1


def test_large_request_is_spread_over_the_workers(store: BlockStore, gateway: Dataplane) -> None:
    keys = random_keys(6)
    source, target = (store.client.allocate(6 * MIB).view for _ in range(2))
    source[:] = os.urandom(len(source))
    pieces = [slice(index * MIB, (index + 1) * MIB) for index in range(6)]
    store.client.submit_put(keys, [source[piece] for piece in pieces], memory_only=True).result()
    assert store.run(store.load_chain(MEMORY_CARD, keys, [target[piece] for piece in pieces], 10**6)) == 6
    assert target == source


def test_recomputed_blocks_enter_memory_without_a_transfer_to_the_card(
    store: BlockStore, gateway: Dataplane, other: Client, card: Card
) -> None:
    prompt = Prompt()
    assert other.put(prompt.keys, list(prompt.blocks.values())) == [Status.OK] * 4
    assert not prompt.is_in_memory(store)
    card.fault("retrieve", "hang")
    card.fault("store", "hang")
    assert store.run(store.store_parts(prompt.hashes, prompt.parts)).complete
    assert prompt.is_in_memory(store)
    assert count_hits(store.client, prompt.blocks) == 4
    gateway.wait_counter("backlog_blocks", 0)
    assert card.hits() == 0


def test_stores_hit_at_once_in_few_requests_and_reach_a_hung_card_later(
    store: BlockStore, gateway: Dataplane, other: Client, card: Card
) -> None:
    prompt = Prompt(8)
    [(name, part)] = prompt.parts.items()

    async def store_block_by_block() -> list[Future[StoreResult]]:
        return [
            store.submit(store.store_parts(prompt.hashes[: at + 1], {name: Part({at: block})}))
            for at, block in part.blocks.items()
        ]

    card.suspend()
    try:
        assert all(each.result(DEFAULT_TIMEOUT).complete for each in store.run(store_block_by_block()))
        assert prompt.is_in_memory(store)
        assert gateway.counter("backlog_blocks") == 8
    finally:
        card.resume()
    assert len(store.stats.drain()["store_seconds"]) == 2, "the waiting stores share a request"
    gateway.wait_counter("backlog_blocks", 0)
    assert count_hits(other, prompt.blocks) == 8


def test_flush_waits_for_the_backlog_unless_it_stalls(
    gateway: Dataplane, other: Client, card: Card, secret_file: Path
) -> None:
    prompt = Prompt()
    options = ConnectorOptions(str(gateway.client_socket), secret_file=str(secret_file), io_timeout=0.5)
    with closing(BlockStore(options, 4 * MIB)) as store:
        card.suspend()
        try:
            wait_until(lambda: store.run(store.store_parts(prompt.hashes, prompt.parts)).complete, "a store")
            assert not store.run(store.flush(math.inf))
        finally:
            card.resume()

        later = Prompt()
        card.fault("store", "delay", "ms=50")
        wait_until(
            lambda: (
                store.run(store.store_parts(later.hashes, later.parts)).complete
                and store.run(store.flush(math.inf))
            ),
            "a flush",
        )
        assert other.exists(later.keys) == [True] * 4
    card.fault("clear")


def test_store_that_the_tier_cannot_take_is_written_through(
    card: Card, other: Client, secret_file: Path, tmp_path: Path
) -> None:
    prompt = Prompt()
    with start_gateway(tmp_path, memory_tier_size=MIB) as tiny:  # The tier's pages have 2 MiB.
        tiny.apply([TestCard.of(card)])
        options = ConnectorOptions(str(tiny.client_socket), secret_file=str(secret_file), io_timeout=60)
        with closing(BlockStore(options, 4 * MIB)) as store:
            wait_until(lambda: store.client.has_backlog and store.available, "the connection")
            assert store.run(store.store_parts(prompt.hashes, prompt.parts)).complete
            assert count_hits(other, prompt.blocks) == 4
        assert (tiny.counter("stored"), tiny.counter("prefix_blocks_copied")) == (4, 0)


@pytest.mark.parametrize("allow_gaps", [False, True])
def test_store_behind_a_missing_block_reaches_the_card_only_if_gaps_are_allowed(
    store: BlockStore, gateway: Dataplane, other: Client, allow_gaps: bool
) -> None:
    prompt = Prompt()
    parts = {name: Part({at: part.blocks[at] for at in (2, 3)}) for name, part in prompt.parts.items()}
    result = store.run(store.store_parts(prompt.hashes, parts, allow_gaps=allow_gaps))
    assert (result.complete, result.behind_gap) == (True, allow_gaps)
    gateway.wait_counter("backlog_blocks", 0)
    assert other.exists(prompt.keys) == [False, False, allow_gaps, allow_gaps]


@pytest.mark.parametrize("trailing", [False, True])
def test_hits_in_memory_keep_a_dialog_on_its_card_without_reads(
    store: BlockStore, gateway: Dataplane, other: Client, card: Card, trailing: bool
) -> None:
    used = Prompt()
    unused = Prompt()
    for prompt in (used, unused):
        assert (
            store.client.put(prompt.keys, list(prompt.blocks.values()), trailing=trailing) == [Status.OK] * 4
        )
    card.fault("retrieve", "hang")

    def read_and_await_refresh() -> None:
        goal = gateway.counter("prefix_blocks_refreshed") + 4
        assert count_hits(store.client, used.blocks) == 4
        wait_until(lambda: gateway.counter("prefix_blocks_refreshed") >= goal, "the refresh")

    for _ in range(15):  # This floods the card one and a half times.
        read_and_await_refresh()
        store_blocks(other, 4, BLOCK)
    assert card.hits() == 0
    assert other.exists(used.keys + unused.keys) == [True] * 4 + [False] * 4
    assert unused.is_in_memory(store)
