"""The connectors' stores and loads on real cards whose links are too slow for them."""

import math
import os
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import closing
from typing import Any

import pytest
from akv_client.connector_options import ConnectorOptions
from akv_client.identity.keys import part_key
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.card_queue import Outcome
from akv_client.transfer.parts import Part
from akv_client.transfer.writer import StoreResult

from bench.links import UNLIMITED, ShapedCluster
from tests.support.links import REQUIRES_LINKS

pytestmark = REQUIRES_LINKS

BLOCK = memoryview(bytes(16 << 10))
STEP = 32  # Blocks per store.
SLOW = 2e6  # Four stores per second.
MANY = 200  # Stores that a slow card cannot finish during a test.
WAIT = 60


@pytest.fixture(scope="module")
def cluster() -> Iterator[ShapedCluster]:
    with ShapedCluster(
        cards=2, capacity=256 << 20, settings={"lookup_timeout_ms": 5000, "memory_tier_size": 0}
    ) as cluster:
        yield cluster


@pytest.fixture
def store(cluster: ShapedCluster) -> Iterator[BlockStore]:
    cluster.set_rate(UNLIMITED)
    with closing(BlockStore(ConnectorOptions(str(cluster.gateway.socket)), arena_bytes=32 << 20)) as store:
        cluster.wait_until(lambda: store.available, "the connection")
        yield store


class Prompt:
    """A hybrid model's prompt, with a checkpoint at the end of each step."""

    def __init__(self, store: BlockStore) -> None:
        self.store = store
        self.hashes: list[bytes] = []

    def skip_step(self) -> None:
        self.hashes = self.hashes + [os.urandom(32) for _ in range(STEP)]

    def prefill(self, steps: int, allow_gaps: bool = False) -> list[Future[StoreResult]]:
        futures = []
        for _ in range(steps):
            self.skip_step()
            new = range(len(self.hashes))[-STEP:]
            parts = {b"kv": Part(dict.fromkeys(new, BLOCK)), b"state": Part({new[-1]: BLOCK}, trailing=True)}
            futures.append(
                self.store.submit(self.store.store_parts(self.hashes, parts, allow_gaps=allow_gaps))
            )
        return futures

    def keys(self, part: bytes = b"kv") -> list[bytes]:
        return [part_key(block, part) for block in self.hashes]

    def stored(self, part: bytes = b"kv") -> list[int]:
        found = self.store.client.exists(self.keys(part), timeout=WAIT)
        return [position for position, present in enumerate(found) if present]

    def card(self) -> int:
        return self.store.run(self.store.match_prefix(self.keys(), math.inf)).card


def completed(futures: list[Future[StoreResult]]) -> int:
    return sum(future.result(WAIT).complete for future in futures)


def test_stores_of_a_dialog_are_ordered_and_do_not_hold_up_others(
    cluster: ShapedCluster, store: BlockStore
) -> None:
    cluster.set_rate(SLOW)
    backlog = Prompt(store).prefill(MANY)
    assert completed([future for _ in range(4) for future in Prompt(store).prefill(1)]) == 4
    backlog[1].result(WAIT)
    done = [future.done() for future in reversed(backlog)]
    assert done == sorted(done)
    assert not done[0]


@pytest.mark.parametrize("allow_gaps", [False, True])
def test_stores_that_wait_too_long_lose_a_suffix_and_end_at_a_checkpoint(
    cluster: ShapedCluster, store: BlockStore, monkeypatch: pytest.MonkeyPatch, allow_gaps: bool
) -> None:
    monkeypatch.setattr("akv_client.transfer.writer.MAX_STORE_WAIT", 5)
    cluster.set_rate(SLOW)
    prompt = Prompt(store)
    futures = prompt.prefill(MANY, allow_gaps)
    steps = completed(futures)
    cluster.set_rate(UNLIMITED)
    futures += prompt.prefill(1, allow_gaps)
    assert {future.result(WAIT).outcome for future in futures[steps:]} == {Outcome.SHED}
    assert 0 < steps < MANY
    assert prompt.stored() == list(range(steps * STEP))
    assert prompt.stored(b"state") == list(range(STEP - 1, steps * STEP, STEP))


@pytest.mark.parametrize("allow_gaps", [False, True])
def test_store_behind_a_block_that_was_never_offered(store: BlockStore, allow_gaps: bool) -> None:
    prompt = Prompt(store)
    futures = prompt.prefill(1, allow_gaps)
    prompt.skip_step()
    futures += prompt.prefill(2, allow_gaps)
    assert completed(futures) == len(prompt.stored()) / STEP == (3 if allow_gaps else 1)


def test_store_looks_up_only_its_new_blocks(store: BlockStore, monkeypatch: pytest.MonkeyPatch) -> None:
    looked_up = []
    submit = store.client.submit_exists

    def submit_and_count(keys: list[bytes], **options: Any) -> Any:
        looked_up.extend(keys)
        return submit(keys, **options)

    monkeypatch.setattr(store.client, "submit_exists", submit_and_count)
    assert completed(Prompt(store).prefill(30)) == 30
    assert len(looked_up) < 1.2 * 30 * STEP


def test_closing_drops_the_backlog_instead_of_awaiting_it(cluster: ShapedCluster, store: BlockStore) -> None:
    cluster.set_rate(SLOW)
    futures = Prompt(store).prefill(MANY, allow_gaps=True)
    futures[0].result(WAIT)
    store.close()
    assert all(future.done() for future in futures)
    assert completed(futures) < MANY / 4


def test_load_outlasts_the_timeout_while_a_queued_one_is_cancelled(
    cluster: ShapedCluster, store: BlockStore
) -> None:
    prompt = Prompt(store)
    assert completed(prompt.prefill(24)) == 24
    keys = prompt.keys()
    buffers = [memoryview(bytearray(BLOCK)) for _ in keys]
    size = len(keys) * len(BLOCK)
    admitted, excess = (store.create_load(prompt.card(), size, 16 * len(keys)) for _ in range(2))
    cluster.set_rate(size / (1.5 * store.options.io_timeout))
    futures = [store.submit(store.load(transfer, keys, buffers)) for transfer in (admitted, excess)]
    store.cancel(excess)
    assert [future.result(WAIT) for future in futures] == [len(keys), 0]
    assert excess.outcome is Outcome.SHED
    assert sum(store.stats.drain()["load_bytes"]) == size
