"""Engines on cards that are slower than they are, with the default `io_timeout`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

from akv.cli.local import LocalCard
from bench.links import UNLIMITED, ShapedCluster
from bench.vllm.emulated.config import Gpu
from bench.vllm.emulated.layouts import DENSE, LAYOUTS, MLA
from bench.vllm.server import offloading_config
from tests.support.emulated_testbed import EmulatedTestbed
from tests.support.engine_testbed import NO_MEMORY_TIER
from tests.support.links import REQUIRES_LINKS

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

pytestmark = [*REQUIRES_LINKS, pytest.mark.usefixtures("small_chunks", "always_load")]

WIDE = DENSE.with_config(head_dim=64)
BLOCK_BYTES = 64 << 10
LONG = 96  # Blocks.
MEGABYTE = 1e6


@pytest.fixture
def cluster() -> Iterator[ShapedCluster]:
    """One per test, because hung commands, probes and queued stores outlast the test that caused them."""
    with ShapedCluster(cards=2, capacity=1 << 30, settings=NO_MEMORY_TIER) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def _defaults(testbed: EmulatedTestbed) -> None:
    del testbed.timeouts["io_timeout"]


def stored_on(testbed: EmulatedTestbed, engine: Engine, card: LocalCard, blocks: int) -> list[int]:
    """Store a prompt on the card. Its first block decides that."""
    before = card.stats()["keys"]
    while card.stats()["keys"] < before + 2:  # A block and its marker. A slow card's probe stores one key.
        prompt = testbed.tokens(DENSE.block_size + 1)
        engine.complete(prompt)
    prompt += testbed.tokens((blocks - 1) * DENSE.block_size)
    engine.complete(prompt)
    testbed.evict(engine)
    return prompt


@pytest.mark.gate
@pytest.mark.no_memory_tier
def test_restores_queue_by_card_and_outlast_the_timeout(
    testbed: EmulatedTestbed, cluster: ShapedCluster
) -> None:
    engine = testbed.engine(WIDE)
    busy, idle = cluster.cards
    wanted = [(busy, LONG), (busy, LONG), (busy, 4), (idle, LONG)]
    prompts = [stored_on(testbed, engine, card, blocks) for card, blocks in wanted]
    cluster.set_rate(2.5 * MEGABYTE, busy)
    reads = testbed.counter("gets")

    requests = [engine.submit(prompt) for prompt in prompts]
    engine.wait_idle()
    replies = engine.take_replies()
    assert {reply.request_id for reply in replies[:2]} == set(requests[2:])
    assert [reply.computed_tokens for reply in replies] == [1] * 4
    assert testbed.counter("gets") - reads == 3 * LONG + 4
    assert engine.stats().metrics["akv_load_queue_seconds_count"] == 4
    testbed.assert_clean(engine)


@pytest.mark.no_memory_tier
def test_restore_with_a_better_priority_goes_next(testbed: EmulatedTestbed, cluster: ShapedCluster) -> None:
    engine = testbed.engine(WIDE, flags={"scheduling_policy": "priority"})
    card = cluster.cards[0]
    chat, *batch = (stored_on(testbed, engine, card, LONG) for _ in range(6))
    cluster.set_rate(8 * MEGABYTE, card)
    for prompt in batch:
        engine.submit(prompt, priority=1)
    testbed.step_until(engine, lambda: engine.stats().metrics["akv_load_bytes"], "the first load")
    request = engine.submit(chat)
    engine.wait_idle()
    replies = engine.take_replies()
    # The oldest load has a head start, and keeps a share of the card.
    assert request in [reply.request_id for reply in replies[:2]]
    assert [reply.computed_tokens for reply in replies] == [1] * 6
    testbed.assert_clean(engine)


@pytest.mark.gate
@pytest.mark.no_memory_tier
def test_hit_in_the_cpu_tier_does_not_wait_for_its_busy_card(
    testbed: EmulatedTestbed, cluster: ShapedCluster
) -> None:
    tier = offloading_config(4 * LONG * BLOCK_BYTES)
    gpu = Gpu(checks=False, tokens_per_second=2000)  # A card without a rate is taken to be as slow.
    engine = testbed.engine(WIDE, sibling=tier, options={"io_timeout": 10}, gpu=gpu)
    in_both, on_card = (stored_on(testbed, engine, cluster.cards[0], LONG) for _ in range(2))
    cluster.set_rate(2.5 * MEGABYTE)
    engine.complete(in_both)  # This restore measures the card, and fills the tier.
    engine.wait_idle()
    assert engine.reset(connector=False)

    with testbed.card_fault("retrieve hang"):
        engine.submit(on_card)
        testbed.step_until(engine, testbed.affected_cards, "the load")
        engine.submit(in_both)
        while not (replies := engine.take_replies()):
            engine.step()
        assert [reply.computed_tokens for reply in replies] == [1]
        assert engine.stats().metrics["akv_load_failed_blocks"] == 0


@pytest.mark.gate
@pytest.mark.no_memory_tier
def test_slow_restore_is_declined_and_the_next_reads_nothing(
    testbed: EmulatedTestbed, cluster: ShapedCluster
) -> None:
    engine = testbed.engine(WIDE, options={"always_load": False}, gpu=Gpu(checks=False))
    first, second = (stored_on(testbed, engine, cluster.cards[0], LONG) for _ in range(2))
    cluster.set_rate(MEGABYTE)

    with testbed.expect_misses() as misses:
        reply = engine.complete(first)
        assert engine.complete(second).computed_tokens == len(second)
        misses["load_declined"] = reply.computed_tokens // DENSE.block_size + LONG
    metrics = engine.stats().metrics
    assert (metrics["akv_declined_loads"], metrics["akv_load_failed_blocks"]) == (2, 0)
    assert metrics["akv_load_queue_seconds_count"] == 1
    assert metrics["akv_load_bytes"] < LONG * BLOCK_BYTES / 2
    assert reply.cached_tokens == len(first) - reply.computed_tokens
    assert reply.cached_tokens > 0  # The engine keeps what has arrived.

    def accounts_for_all_bytes() -> bool:
        engine.complete([0])  # An idle engine exports nothing.
        metrics = engine.stats().metrics
        used = reply.cached_tokens // DENSE.block_size * BLOCK_BYTES
        return metrics["akv_load_bytes"] == used + metrics["akv_load_unused_bytes"]

    cluster.wait_until(accounts_for_all_bytes, "the unused bytes to be counted")
    testbed.assert_clean(engine)


@pytest.mark.gate
@pytest.mark.no_memory_tier
def test_aborted_request_stops_its_load(testbed: EmulatedTestbed, cluster: ShapedCluster) -> None:
    engine = testbed.engine(WIDE, gpu=Gpu(checks=False))
    prompt = stored_on(testbed, engine, cluster.cards[0], LONG)
    cluster.set_rate(MEGABYTE)
    reads = testbed.counter("gets")
    request = engine.submit(prompt)
    testbed.step_until(engine, lambda: testbed.counter("gets") > reads, "the load")
    engine.abort(request)
    testbed.assert_clean(engine)
    assert testbed.counter("gets") - reads < LONG


@pytest.mark.gate
@pytest.mark.no_memory_tier
def test_hits_that_wait_for_their_card_leave_the_device_to_other_requests(
    testbed: EmulatedTestbed, cluster: ShapedCluster
) -> None:
    writer = testbed.engine(WIDE, gpu=Gpu(checks=False))
    prompts = [stored_on(testbed, writer, cluster.cards[0], LONG) for _ in range(8)]
    # The device could hold all hits. A new engine has not learnt how fast this machine computes.
    blocks = 9 * LONG
    engine = testbed.engine(WIDE, blocks=blocks, gpu=Gpu(checks=False))
    cluster.set_rate(MEGABYTE)
    for prompt in prompts:
        engine.submit(prompt)
    testbed.step_until(engine, lambda: engine.stats().metrics["akv_load_bytes"], "the first load")
    engine.step(10)
    assert blocks // 2 < engine.free_blocks() < blocks


@pytest.mark.gate
@pytest.mark.no_memory_tier
def test_hung_card_fails_its_whole_queue_and_no_other(
    testbed: EmulatedTestbed, cluster: ShapedCluster
) -> None:
    engine = testbed.engine(WIDE, gpu=Gpu(checks=False))
    hung, healthy = cluster.cards
    prompts = [stored_on(testbed, engine, card, LONG) for card in [*[hung] * 8, healthy]]
    reads = testbed.counter("gets")
    with testbed.card_fault("retrieve hang"):
        healthy.control("fault clear")
        replies = engine.complete_all(prompts)
    assert [reply.computed_tokens for reply in replies] == [len(prompts[0])] * 8 + [1]
    assert testbed.counter("gets") - reads <= LONG + 16  # Two small windows at most.


@pytest.mark.parametrize("layout", [pytest.param("dense", marks=pytest.mark.gate), "window", "recurrent"])
@pytest.mark.no_memory_tier
def test_stores_that_are_cut_short_are_restorable(
    testbed: EmulatedTestbed, cluster: ShapedCluster, layout: str
) -> None:
    flags = {"max_model_len": 1024, "max_num_batched_tokens": 1024}
    model = LAYOUTS[layout].with_config(head_dim=64)
    engine = testbed.engine(model, blocks=130, options={"staging_bytes": 1}, flags=flags, role="kv_producer")
    cluster.set_rate(40 * engine.block_bytes())
    prompts: list[list[int]] = []
    while engine.stats().metrics["akv_store_dropped_blocks"] < 50:
        assert len(prompts) < 100
        prompts.append(testbed.tokens(993))
        engine.serve(prompts[-1:])
    cluster.set_rate(UNLIMITED)
    testbed.evict(engine)
    written = engine.stats().metrics

    reader = testbed.engine(model, flags=flags, role="kv_consumer")
    reader.complete_all(prompts)
    if layout == "dense":
        assert reader.stats().metrics["akv_load_bytes"] == written["akv_store_bytes"] > 0
        return

    # A hybrid model cannot use the chunks before a dropped checkpoint, until a request stores the rest.
    def is_restored_after_a_repeat() -> bool:
        engine.complete(prompts[0])
        testbed.evict(engine)
        testbed.evict(reader)
        return reader.complete(prompts[0]).external_tokens >= 960  # The last checkpoint of a state.

    cluster.wait_until(is_restored_after_a_repeat, "the rest of the first prompt")


@pytest.mark.gate
@pytest.mark.no_memory_tier
def test_restore_takes_the_device_from_waiting_stores(
    testbed: EmulatedTestbed, cluster: ShapedCluster
) -> None:
    engine = testbed.engine(WIDE, blocks=130, options={"staging_bytes": 1}, gpu=Gpu(checks=False))
    busy, idle = cluster.cards
    stored = stored_on(testbed, engine, idle, LONG)
    chats = [stored_on(testbed, engine, busy, 1) + testbed.tokens(320) for _ in range(9)]
    cluster.set_rate(0.4 * MEGABYTE, busy)
    engine.serve(chats)
    assert engine.stats().metrics["akv_store_dropped_blocks"] == 0

    assert engine.serve([stored])[0].computed_tokens == 1
    assert engine.stats().metrics["akv_store_dropped_blocks"] > 0
    assert engine.reset()
    testbed.assert_clean(engine)


@pytest.mark.gate
@pytest.mark.no_memory_tier
def test_restore_is_not_searched_again_in_every_step(
    testbed: EmulatedTestbed, cluster: ShapedCluster
) -> None:
    engine = testbed.engine(DENSE)
    stored = stored_on(testbed, engine, cluster.cards[0], 10)
    searched = engine.stats().metrics["akv_lookup_blocks"]
    with testbed.card_fault("retrieve delay ms=200"):
        assert engine.complete(stored).computed_tokens == 1
    assert engine.stats().metrics["akv_lookup_blocks"] - searched == 10


@pytest.mark.no_memory_tier
def test_ranks_that_divide_a_load_measure_the_whole_card(
    testbed: EmulatedTestbed, cluster: ShapedCluster
) -> None:
    layout = MLA.with_config(kv_lora_rank=1016)
    engine = testbed.engine(layout, ranks=4, options={"always_load": False}, flags={"max_model_len": 16384})
    prompt = testbed.tokens(16000)
    engine.complete(prompt)
    testbed.evict(engine)
    cluster.set_rate(4 * MEGABYTE)
    assert 0 < engine.complete(prompt).external_tokens < len(prompt) // 2
    [gigabytes] = re.findall(r"for a card of (\S+) GB/s", testbed.read_log(engine))
    assert 2 * MEGABYTE < float(gigabytes) * 1e9 < 8 * MEGABYTE
