"""The maximum age in a gateway: its memory, the ages that copies keep, and the cards that it refuses."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest
from akv_client import Client, Status

from akv.v1 import dataplane_pb2
from controlplane.gateway.dataplane import plan_to_message
from tests.support.backends import needs_spdk
from tests.support.blocks import KIB, MIB, count_hits, random_keys, region_buffers, store_blocks
from tests.support.dataplane import RPC_SECONDS, Dataplane, TestCard, make_plan
from tests.support.local_reads import EACH_IO_ENGINE, Rig, metric
from tests.support.process_memory import mappings_with
from tests.support.procs import START, wait_until
from tests.support.softcard import Card

pytestmark = pytest.mark.usefixtures("steady_memory")

TIER = 32 * MIB
HOUR = 3600
# Values that pass through a local read or write, the heap, and a socket's staging buffer.
SIZES = (MIB + 1000, 100 * KIB, 2 * KIB)
# The card and the gateway round ages to milliseconds.
ROUNDING_SECONDS = 0.01


def start_card(rig: Rig, max_age: int | None, *, serial: str = "L0P0", **more: Any) -> Card:
    limit = ["--max-age", str(max_age)] if max_age else []
    return rig.card(rig.files(1, serial), *limit, serial=serial, capacity=256 * MIB, **more)


def start_gateway(rig: Rig, max_age: int, *cards: Card, **settings: Any) -> Dataplane:
    gateway = rig.gateway(*cards, max_age=f"{max_age}s", memory_tier_size=TIER, **settings)
    with gateway.client(immutable_values=True):
        gateway.wait_for_memory_pages(TIER - 2 * MIB)
    return gateway


class Marked:
    """Blocks that consist of one marker, which is too long for a register that is saved on a stack."""

    def __init__(self, sizes: tuple[int, ...] = SIZES) -> None:
        self.marker = os.urandom(256)
        self.keys = random_keys(len(sizes))
        self.values = [(self.marker * (size // len(self.marker) + 1))[:size] for size in sizes]
        self.blocks = dict(zip(self.keys, self.values, strict=True))

    def put(self, client: Client) -> None:
        for key, value in self.blocks.items():
            assert client.put([key], [value]) == [Status.OK]

    def put_in_backlog(self, client: Client) -> None:
        request = client.submit_put(self.keys, self.values, anchor=self.keys[0], memory_only=True)
        request.result()
        assert request.memory_keys == b"\1" * len(self.keys)

    def is_in(self, gateway: Dataplane) -> bool:
        return bool(mappings_with(gateway.running.pid, self.marker))

    def wait_erased(self, gateway: Dataplane) -> None:
        wait_until(lambda: not self.is_in(gateway), "the gateway's memory to lose the marker")


def read_into_regions(client: Client, blocks: Mapping[bytes, bytes]) -> None:
    """Read the blocks into aligned buffers, which allow local reads."""
    for key, value in blocks.items():
        [buffer] = region_buffers(client, 1, len(value))
        assert [result.status for result in client.get([key], [buffer])] == [Status.OK]


def tier_age(gateway: Dataplane) -> float:
    return gateway.status().memory_tier.oldest_block_seconds


def let_age(since: float) -> None:
    wait_until(lambda: time.monotonic() > since + 1, "the blocks to have an age")


def assert_read_keeps_age(gateway: Dataplane, blocks: Mapping[bytes, bytes], stored_by: float) -> None:
    """Read the blocks into an empty tier, which must then date them to `stored_by` or earlier."""
    assert not gateway.status().memory_tier.HasField("oldest_block_seconds")
    with gateway.client(immutable_values=True) as client:
        read_into_regions(client, blocks)
    least = time.monotonic() - stored_by - ROUNDING_SECONDS
    assert least <= tier_age(gateway) < HOUR / 2


def test_idle_gateway_erases_expired_values(rig: Rig) -> None:
    gateway = start_gateway(rig, 4, start_card(rig, 4))
    marked = Marked()
    with gateway.client(tcp=True, immutable_values=True) as client:
        marked.put(client)
        marked.wait_erased(gateway)
        tier = gateway.status().memory_tier
        assert (tier.max_age_seconds, tier.used_bytes, tier.HasField("oldest_block_seconds")) == (4, 0, False)
        assert gateway.counter("memory_fills_skipped") == 0
        wait_until(lambda: count_hits(client, marked.blocks) == 0, "the card to expire the blocks")


@EACH_IO_ENGINE
def test_deleted_values_leave_no_trace_in_any_buffer(rig: Rig) -> None:
    card = start_card(rig, HOUR)
    writer, reader = (start_gateway(rig, HOUR, card) for _ in range(2))
    through, behind = Marked(), Marked()
    with writer.client(tcp=True, immutable_values=True) as client:
        through.put(client)
        behind.put_in_backlog(client)
        writer.wait_counter("backlog_blocks", 0)
        with reader.client(immutable_values=True) as local:
            read_into_regions(local, behind.blocks)
        with reader.client(tcp=True, immutable_values=True) as remote:
            assert count_hits(remote, through.blocks) == len(SIZES)
            assert metric(writer, card, "local_puts_total") > 0
            assert metric(reader, card, "local_gets_total") > 0
            for marked in (through, behind):
                for gateway, session in ((writer, client), (reader, remote)):
                    assert marked.is_in(gateway)
                    session.delete(marked.keys)
                    marked.wait_erased(gateway)


def test_evicted_values_are_erased(rig: Rig) -> None:
    gateway = start_gateway(rig, HOUR, start_card(rig, HOUR))
    marked = Marked()
    with gateway.client(tcp=True, immutable_values=True) as client:
        marked.put(client)
        assert marked.is_in(gateway)
        for _ in range(2 * TIER // MIB):
            store_blocks(client, 1, MIB - 60 * KIB)
        marked.wait_erased(gateway)


@pytest.mark.parametrize("backend", ["kv-nvme", pytest.param("kv-spdk", marks=needs_spdk)])
@pytest.mark.parametrize(("size", "is_local"), [(5 * KIB, False), (MIB, True), (10 * MIB, True)])
def test_fill_from_a_card_keeps_the_age(rig: Rig, backend: str, size: int, is_local: bool) -> None:
    card = start_card(rig, HOUR)
    with rig.gateway(card).client() as client:
        blocks = store_blocks(client, 1, size)
    stored_by = time.monotonic()
    gateway = start_gateway(rig, HOUR, card, storage_backend=backend)
    let_age(stored_by)
    assert_read_keeps_age(gateway, blocks, stored_by)
    assert (metric(gateway, card, "local_gets_total") > 0) == is_local
    assert metric(gateway, card, "max_age_ms") == HOUR * 1000
    wait_until(lambda: metric(gateway, card, "oldest_age_ms") >= 1000, "the card's oldest age")


@pytest.mark.parametrize("size", [5 * KIB, MIB, 10 * MIB])
def test_backlog_tells_the_card_the_age(rig: Rig, size: int) -> None:
    card = start_card(rig, HOUR)
    writer = start_gateway(rig, HOUR)
    marked = Marked((size,))
    with writer.client(immutable_values=True) as client:
        marked.put_in_backlog(client)
    stored_by = time.monotonic()
    let_age(stored_by)
    writer.apply([TestCard.of(card)])
    writer.wait_counter("backlog_blocks", 0)
    assert_read_keeps_age(start_gateway(rig, HOUR, card), marked.blocks, stored_by)


@pytest.mark.parametrize("gateway_limit", [4, HOUR])
def test_backlog_writes_no_value_that_is_too_old_for_the_card(rig: Rig, gateway_limit: int) -> None:
    card = start_card(rig, 1)
    gateway = start_gateway(rig, gateway_limit)
    marked = Marked()
    with gateway.client(tcp=True, immutable_values=True) as client:
        marked.put_in_backlog(client)
    if gateway_limit == HOUR:
        let_age(time.monotonic())
    else:
        marked.wait_erased(gateway)
    gateway.apply([TestCard.of(card)])
    gateway.wait_counter("backlog_blocks", 0)
    assert (gateway.counter("lost_puts"), metric(gateway, card, "puts_total")) == (len(SIZES), 0)


@pytest.mark.parametrize("cause", ["read", "read into the tier", "drain"])
def test_copy_to_another_card_keeps_the_age(rig: Rig, cause: str) -> None:
    source, target = (start_card(rig, HOUR, serial=serial) for serial in ("L0P0", "L0P1"))
    with rig.gateway(source).client() as client:
        blocks = store_blocks(client, 12, MIB)
    stored_by = time.monotonic()
    own_cards = [] if cause == "drain" else [target.serial]
    copier = start_gateway(rig, HOUR, source, target, own_cards=own_cards, thread_pool_size=2)
    if cause == "drain":
        plan = make_plan([TestCard.of(source), TestCard.of(target)])
        cards = tuple(replace(card, draining=card.serial == source.serial) for card in plan.cards)
        message = plan_to_message(replace(plan, cards=cards), copier.sequence + 1)
        copier.stub.ApplyPlan(dataplane_pb2.ApplyPlanRequest(plan=message), timeout=RPC_SECONDS)
    let_age(stored_by)
    with copier.client(immutable_values=cause == "read into the tier") as client:
        client.get(list(blocks), region_buffers(client, len(blocks), MIB))
    copier.wait_counter("prefix_blocks_copied", len(blocks))
    assert_read_keeps_age(start_gateway(rig, HOUR, target), blocks, stored_by)


@pytest.mark.parametrize("later_limit", [None, 2 * HOUR])
def test_card_that_restarts_without_the_limit_is_neither_written_nor_read(
    rig: Rig, later_limit: int | None
) -> None:
    card, other = (start_card(rig, HOUR, serial=serial) for serial in ("L0P0", "L0P1"))
    gateway = rig.gateway(card, max_age="1h")
    with gateway.client(strict=False) as client:
        earlier = store_blocks(client, 1)
        assert card.stop() == 0
        card = start_card(rig, later_limit, replaces=card)
        wait_until(lambda: gateway.card(card.serial).fault == "no-max-age", "the refusal")
        assert not gateway.card(card.serial).active
        assert "--max-age" in gateway.card(card.serial).last_error
        gateway.running.wait_event(
            "card_state", after=START, where=lambda event: event.get("fault") == "no-max-age"
        )
        assert client.put(random_keys(1), [b"value"]) == [Status.NOT_STORED]
        assert count_hits(client, earlier) == 0

        gateway.apply([TestCard.of(card), TestCard.of(other)], wait_active=False)
        gateway.wait_active({other.serial})
        for _ in range(20):
            store_blocks(client, 1)
        assert metric(gateway, other, "puts_total") == 20
