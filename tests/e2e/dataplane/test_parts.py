"""Dialogs whose ranks and KV groups are written concurrently through two gateways, to real cards."""

from __future__ import annotations

import math
import random
import statistics
from collections import OrderedDict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import pytest
from akv_client import connect
from akv_client.connector_options import ConnectorOptions
from akv_client.identity.keys import part_key
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.parts import Part

from akv.cli.local import LocalCluster
from bench.chats import BLOCK_TOKENS, generate_chats

Prompt = list[bytes]

KIB, MIB = 1 << 10, 1 << 20
NO_DEADLINE = math.inf
# Every read must reach a card, and a busy test machine must not make a card look slow.
SETTINGS = {"lookup_timeout_ms": 30_000, "io_timeout_ms": 60_000, "memory_tier_size": 0}


@dataclass(frozen=True)
class Group:
    """A KV group. An engine needs all of its blocks, or the last `window`."""

    block_bytes: int = 64
    window: int = 0

    def needed(self, length: int) -> range:
        return range(max(length - self.window, 0) if self.window else 0, length)


DENSE = {b"full": Group()}
HYBRID = {
    b"full": Group(),
    b"wide": Group(block_bytes=256),
    b"window": Group(window=3),
    b"state": Group(window=1),
}


class Engine:
    """Ranks that alternate between the gateways, each with its own part of every group."""

    def __init__(self, stores: Sequence[BlockStore], groups: Mapping[bytes, Group], shared: int) -> None:
        self.ranks = [
            (store, {b"%d/%s" % (rank, name): group for name, group in groups.items()})
            for rank, store in enumerate(stores)
        ]
        self.shared = shared  # Blocks of the system prompt, after which there is a checkpoint.
        self.threads = ThreadPoolExecutor(len(stores))
        self.written: set[bytes] = set()  # Keys and block hashes.

    def sizes(self, prompt: Prompt) -> dict[bytes, int]:
        """Return the keys from which the prompt can be restored, with the sizes of their values."""
        return {
            part_key(prompt[position], part): group.block_bytes
            for _, parts in self.ranks
            for part, group in parts.items()
            for position in group.needed(len(prompt))
        }

    def store(self, prompt: Prompt, start: int) -> None:
        """Store what was computed from block `start` on."""

        def write(store: BlockStore, parts: Mapping[bytes, Group]) -> bool:
            blocks = {
                part: {
                    position: memoryview(part_key(prompt[position], part) * (group.block_bytes // 32))
                    for position in sorted({*group.needed(self.shared), *group.needed(len(prompt))})
                    if position >= start
                }
                for part, group in parts.items()
            }
            self.written.update(prompt, (part_key(prompt[i], part) for part in parts for i in blocks[part]))
            offered = {part: Part(blocks[part], bool(group.window)) for part, group in parts.items()}
            return store.run(store.store_parts(prompt, offered)).complete

        assert all(self.threads.map(lambda rank: write(*rank), self.ranks))

    def extend(self, prompts: Sequence[Prompt]) -> None:
        """Store only the new blocks of each prompt, like an engine that has the others in its memory."""
        for prompt in prompts:
            self.store(prompt, sum(block in self.written for block in prompt))

    def exists(self, keys: Sequence[bytes]) -> list[bool]:
        store, _ = self.ranks[0]
        return store.run(store.exists(keys, NO_DEADLINE)).value

    def restores(self, prompt: Prompt) -> bool:
        return all(self.exists(list(self.sizes(prompt))))

    def load(self, prompt: Prompt) -> None:
        sizes = self.sizes(prompt)
        buffers = [memoryview(bytearray(size)) for size in sizes.values()]
        store, _ = self.ranks[-1]
        assert store.run(store.load_chain(0, list(sizes), buffers, len(prompt) * BLOCK_TOKENS)) == len(sizes)
        assert [bytes(buffer[:32]) for buffer in buffers] == list(sizes)

    def longest_hit(self, prompt: Prompt) -> int:
        """Ask for every key as vLLM does: those of windows and states backwards, and mostly in vain."""
        keys = [
            part_key(block, part)
            for _, parts in self.ranks
            for part, group in parts.items()
            for block in (reversed(prompt) if group.window else prompt)
        ]
        found = self.exists(keys)
        return self.longest_in({key for key, present in zip(keys, found, strict=True) if present}, prompt)

    def longest_in(self, cache: set[bytes] | Mapping[bytes, int], prompt: Prompt) -> int:
        lengths = range(len(prompt), -1, -1)
        return next(n for n in lengths if all(key in cache for key in self.sizes(prompt[:n])))


@contextmanager
def run_engine(
    cluster: LocalCluster, ranks: int, groups: Mapping[bytes, Group], shared: int = 0, namespace: str = "chat"
) -> Iterator[Engine]:
    with ExitStack() as cleanup:
        stores = []
        for rank in range(ranks):
            socket = str(cluster.gateways[rank % 2].socket)
            stores.append(
                BlockStore(ConnectorOptions(socket, namespace=namespace, io_timeout=120), arena_bytes=4 * MIB)
            )
            cleanup.callback(stores[-1].close)
        cluster.wait_until(lambda: all(store.available for store in stores), "the connections")
        engine = Engine(stores, groups, shared)
        with engine.threads:
            yield engine


def wait_for_copies(cluster: LocalCluster, engine: Engine) -> None:
    clients = [store.client for store, _ in engine.ranks]
    cluster.wait_until(lambda: not any(c.stats()["prefix_copies_pending"] for c in clients), "prefix copies")


def test_killed_card_costs_its_share_of_the_dialogs_at_any_parallel_size() -> None:
    dialogs = [prompt[:8] for prompt in generate_chats(400).last_turns]
    layouts = {"TP=1": (1, DENSE), "TP=2": (2, DENSE), "TP=8": (8, DENSE), "TP=2 PP=2 hybrid": (4, HYBRID)}
    with LocalCluster(cards=8, gateways=2, settings=SETTINGS) as cluster, ExitStack() as cleanup:
        engines = {
            name: cleanup.enter_context(run_engine(cluster, *layout, namespace=name))
            for name, layout in layouts.items()
        }
        for engine in engines.values():
            engine.extend(dialogs)
            assert all(map(engine.restores, dialogs))
        cluster.cards[0].kill()
        cluster.wait_active()
        lost = {name: 1 - statistics.mean(map(engine.restores, dialogs)) for name, engine in engines.items()}
    print(lost)
    assert lost == dict.fromkeys(layouts, pytest.approx(1 / 8, abs=0.05))


def test_hybrid_chats_behind_a_system_prompt_spread_and_stay_whole_while_a_card_joins() -> None:
    chats, shared = generate_chats(400, system_tokens=2000), 2000 // BLOCK_TOKENS
    with (
        LocalCluster(cards=7, capacity=32 * MIB, persistent=True, gateways=2, settings=SETTINGS) as cluster,
        run_engine(cluster, 2, HYBRID, shared) as engine,
        ThreadPoolExecutor(1) as background,
    ):
        engine.extend(chats.turns[:50])
        during_join = background.submit(engine.extend, chats.turns[50:100])
        cluster.add_card()
        cluster.wait_active()
        during_join.result()
        engine.extend(chats.turns[100:])
        wait_for_copies(cluster, engine)
        for prompt in chats.last_turns:
            engine.load(prompt)
        keys = [card.stats()["keys"] for card in cluster.cards]
        imbalance, amplification = max(keys) / statistics.mean(keys), sum(keys) / len(engine.written)

        losses = []
        for card in cluster.cards:
            card.stop()
            cluster.wait_active()
            assert engine.restores(chats.turns[0][:shared]), "every part of the system prompt has a copy"
            losses.append(1 - statistics.mean(map(engine.restores, chats.last_turns)))
            card.start()
    print(f"{imbalance=:.2f} {amplification=:.3f} worst loss={max(losses):.3f} total={sum(losses):.3f}")
    assert imbalance <= 1.5
    assert amplification <= 1.25
    assert max(losses) <= 0.2
    assert sum(losses) == pytest.approx(1, abs=0.02), "only a last turn that races with a change may be split"


@pytest.mark.usefixtures("steady_memory")
def test_backlog_keeps_each_dialog_of_a_hybrid_model_whole_on_one_card() -> None:
    dialogs = [prompt[:8] for prompt in generate_chats(40).last_turns]
    with (
        LocalCluster(cards=4, gateways=2, settings=SETTINGS | {"memory_tier_size": 256 * MIB}) as cluster,
        run_engine(cluster, 2, HYBRID) as engine,
    ):
        clients = [store.client for store, _ in engine.ranks]
        cluster.wait_until(
            lambda: all(client.stats()["memory_tier_ready_bytes"] > 200 * MIB for client in clients), "pages"
        )
        engine.extend([dialog[:end] for end in (2, 5, 8) for dialog in dialogs])
        wait_for_copies(cluster, engine)
        for counters in (client.stats() for client in clients):
            assert counters["prefix_blocks_copied"] >= counters["puts"] > 0

        keys = [list(engine.sizes(dialog)) for dialog in dialogs]
        with connect(cluster.gateway.socket, namespace="chat", timeout=120) as without_tier:
            assert all(all(without_tier.exists(each)) for each in keys)
            cluster.cards[0].kill()
            cluster.wait_active()
            assert {frozenset(without_tier.exists(each)) for each in keys} == {
                frozenset([True]),
                frozenset([False]),
            }


def overlapping_chats(count: int, turns: int, active: int) -> list[Prompt]:
    """Return the prompts of `count` chats, of which `active` are in progress at a time."""
    rng = random.Random(25)
    prompts: list[Prompt] = []
    chats: list[tuple[Prompt, int]] = []
    while count or chats:
        if count and len(chats) < active:
            chats.append(([], rng.randint(2, turns)))
            count -= 1
            continue
        prompt, turns_left = chats.pop(rng.randrange(len(chats)))
        prompts.append(prompt + [rng.randbytes(32) for _ in range(rng.randint(2, 6))])
        if turns_left > 1:
            chats.append((prompts[-1], turns_left - 1))
    return prompts


def hits_in_one_lru_cache(engine: Engine, prompts: Sequence[Prompt], capacity: int) -> int:
    """Count restored blocks in a cache where only the values that a turn needs count as used."""
    cache: OrderedDict[bytes, int] = OrderedDict()
    hits = used = 0
    for prompt in prompts:
        hit = engine.longest_in(cache, prompt)
        hits += hit
        for key, size in reversed((engine.sizes(prompt[:hit]) | engine.sizes(prompt)).items()):
            used += size - cache.pop(key, 0)
            cache[key] = size
        while used > capacity:
            used -= cache.popitem(last=False)[1]
    return hits


@pytest.mark.parametrize(
    "groups",
    [
        pytest.param({b"full": Group(8 * KIB), b"window": Group(40 * KIB, window=4)}, id="sliding-window"),
        pytest.param({b"full": Group(8 * KIB), b"state": Group(120 * KIB, window=1)}, id="recurrent-state"),
        pytest.param({b"window": Group(48 * KIB, window=4)}, id="only-windows"),
    ],
)
def test_hybrid_chats_on_full_cards_hit_like_one_lru_cache(groups: Mapping[bytes, Group]) -> None:
    prompts, capacity = overlapping_chats(150, turns=12, active=50), 16 * MIB
    with (
        LocalCluster(cards=2, capacity=capacity // 2, settings=SETTINGS) as cluster,
        run_engine(cluster, 1, groups) as engine,
    ):
        hits = 0
        for prompt in prompts:
            hit = engine.longest_hit(prompt)
            engine.load(prompt[:hit])
            engine.store(prompt, hit)
            hits += hit
        assert all(card.stats()["evictions"] > 0 for card in cluster.cards)
    expected, unlimited = (hits_in_one_lru_cache(engine, prompts, size) for size in (capacity, 1 << 40))
    print(f"{hits=} LRU={expected} {unlimited=} ratio={hits / expected:.3f}")
    assert expected < 0.9 * unlimited
    assert hits >= 0.92 * expected
