"""Placement of chat workloads on real cards, with one gateway writing and another reading."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest
from akv_client import Client, Status

from akv.cli.local import LocalCluster
from akv.cli.replay.synthetic import load_prompts
from bench.chats import generate_chats
from tests.support.traces import each_trace

Prompt = list[bytes]

MIB = 1 << 20
# Every read must reach a card, and a busy test machine must not make a card look slow.
SETTINGS = {"lookup_timeout_ms": 30_000, "io_timeout_ms": 60_000}


class Deployment:
    def __init__(self, cluster: LocalCluster, writer: Client, reader: Client, block_bytes: int) -> None:
        self.cluster, self.writer, self.reader = cluster, writer, reader
        self.block_bytes = block_bytes
        self.stored: set[bytes] = set()

    def value(self, key: bytes) -> bytes:
        return key * (self.block_bytes // len(key))

    def serve(self, prompts: Iterable[Prompt], *, pass_prefix: bool = True) -> int:
        """Store only new blocks, as an engine does. Returns the hits lost against one unlimited cache."""
        lost = 0
        for keys in prompts:
            known = next((i for i, key in enumerate(keys) if key not in self.stored), len(keys))
            lost += known - self.reader.match_prefix(keys)
            new = keys[known:]
            prefix = keys[:known] if pass_prefix else []
            assert self.writer.put(new, list(map(self.value, new)), prefix=prefix) == [Status.OK] * len(new)
            self.stored.update(new)
        self.cluster.wait_until(lambda: self.writer.stats()["prefix_copies_pending"] == 0, "prefix copies")
        return lost

    def restored(self, prompts: Sequence[Prompt]) -> float:
        """Return the share of prompts that the reader loads in full, without a lookup first."""
        whole = 0
        for keys in prompts:
            buffers = [bytearray(self.block_bytes) for _ in keys]
            if all(result.status is Status.OK for result in self.reader.get(keys, buffers)):
                assert list(map(bytes, buffers)) == list(map(self.value, keys))
                whole += 1
        return whole / len(prompts)

    def blocks_per_card(self) -> list[int]:
        return [card.stats()["keys"] for card in self.cluster.cards]

    def amplification(self) -> float:
        return sum(self.blocks_per_card()) / len(self.stored)


@contextmanager
def deploy(
    cards: int | Sequence[int], block_bytes: int = 64, *, persistent: bool = False
) -> Iterator[Deployment]:
    with (
        LocalCluster(cards=cards, gateways=2, persistent=persistent, settings=SETTINGS) as cluster,
        cluster.gateways[0].connect(timeout=120) as writer,
        cluster.gateways[1].connect(timeout=120) as reader,
    ):
        yield Deployment(cluster, writer, reader, block_bytes)


def test_growing_chats_hit_like_one_unlimited_cache() -> None:
    chats = generate_chats()
    with deploy(8) as deployment:
        assert deployment.serve(chats.turns) == 0
        assert deployment.restored(chats.last_turns) == 1
        assert deployment.amplification() <= 1.25


@pytest.mark.parametrize(("cards", "max_imbalance", "max_loss"), [(4, 1.2, 0.3), (8, 1.5, 0.2)])
def test_chats_behind_a_system_prompt_spread_and_stay_whole(
    cards: int, max_imbalance: float, max_loss: float
) -> None:
    chats = generate_chats(system_tokens=2000)
    with deploy([128 * MIB] * cards, persistent=True) as deployment:
        assert deployment.serve(chats.turns) == 0
        blocks = deployment.blocks_per_card()
        imbalance, amplification = max(blocks) / statistics.mean(blocks), deployment.amplification()
        assert deployment.restored(chats.last_turns) == 1

        losses = []
        for card in deployment.cluster.cards:
            card.stop()
            deployment.cluster.wait_active()
            losses.append(
                statistics.mean(deployment.reader.match_prefix(k) < len(k) for k in chats.last_turns)
            )
            card.start()
    print(f"{cards} cards: {imbalance=:.2f} {amplification=:.3f} worst loss={max(losses):.3f}")
    assert imbalance <= max_imbalance
    assert amplification <= 1.25
    assert max(losses) <= max_loss
    assert sum(losses) == pytest.approx(1), "every chat depends on exactly one card"


@each_trace("*.jsonl")
def test_traces_are_stored_with_little_duplication(trace: Path | None) -> None:
    with deploy(8) as deployment:
        assert deployment.serve(load_prompts(trace, 12_031)) == 0
        print(f"amplification={deployment.amplification():.3f}")
        assert deployment.amplification() <= 1.25


def test_plan_changes_lose_no_chat() -> None:
    chats = generate_chats(200)
    with deploy(4) as deployment:
        cluster = deployment.cluster
        deployment.serve(chats.turns)

        def slots() -> dict[str, int]:
            return {card.serial: card.slot for card in cluster.gateway.status().cards}

        original, added = slots(), []
        for _ in range(4):
            added.append(cluster.add_card())
            cluster.wait_active()
            assert deployment.restored(chats.last_turns) == 1
        assert not original.items() <= slots().items(), "the joins must move a slot"
        for card in added:
            cluster.forget_card(card)
            cluster.wait_active()
            assert all(deployment.reader.match_prefix(keys) == len(keys) for keys in chats.last_turns)


def test_unequal_cards_fill_in_proportion_to_their_capacity() -> None:
    capacities = [26 * MIB, 26 * MIB, 102 * MIB, 102 * MIB]
    chats = generate_chats()
    block_bytes = int(0.6 * sum(capacities)) // sum(map(len, chats.last_turns)) // 32 * 32
    with deploy(capacities, block_bytes) as deployment:
        deployment.serve(chats.turns)
        whole = deployment.restored(chats.last_turns)
        print(f"{whole=} blocks={deployment.blocks_per_card()}")
        assert whole >= 0.95


def test_chats_stored_without_a_prefix_are_still_found() -> None:
    chats = generate_chats(100)
    with deploy(4) as deployment:
        assert deployment.serve(chats.turns, pass_prefix=False) == 0
        assert deployment.restored(chats.last_turns) == 1
