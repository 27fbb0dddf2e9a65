"""The gateway's memory tier serves hits whatever its cards do. The emulated GPUs check every loaded byte."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest

from akv.cli.local import LocalCard
from bench.links import UNLIMITED, ShapedCluster
from bench.vllm.emulated.config import Gpu
from bench.vllm.emulated.layouts import DENSE, RECURRENT, WINDOW
from tests.support.emulated_testbed import EmulatedTestbed
from tests.support.engine_testbed import ALWAYS_LOAD, GATEWAY_SETTINGS
from tests.support.links import REQUIRES_LINKS

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

pytestmark = [*REQUIRES_LINKS, pytest.mark.usefixtures("steady_memory")]

PART = 1024
# Full attention takes 2 KiB per token in each of them.
WIDE_LAYOUTS = {
    "dense": DENSE.with_config(head_dim=64),
    "window": WINDOW.with_config(head_dim=128),
    "recurrent": RECURRENT.with_config(head_dim=128),
}
ALL_LAYOUTS = pytest.mark.parametrize("layout", WIDE_LAYOUTS)
SLOW_LINK = 1e6  # In bytes per second. A part of a hit then takes seconds.


@pytest.fixture
def cluster() -> Iterator[ShapedCluster]:
    """One server with its own card. Each test has a new one, because hung commands outlast their test."""
    with ShapedCluster(cards=1, gateways=0, settings=GATEWAY_SETTINGS) as cluster:
        cluster.add_gateway(own_cards=[cluster.cards[0].serial])
        cluster.wait_active()
        yield cluster


@pytest.fixture
def peer(cluster: ShapedCluster) -> LocalCard:
    """The card of a second server."""
    card = cluster.add_card()
    cluster.add_gateway(own_cards=[card.serial], memory_tier_size=0)
    cluster.wait_active()
    return card


def start(testbed: EmulatedTestbed, layout: str, **arguments: Any) -> Engine:
    arguments.setdefault("flags", {"max_model_len": 8 * PART})
    engine = testbed.engine(WIDE_LAYOUTS[layout], **arguments)
    testbed.wait_for_memory_tier()
    return engine


def run(testbed: EmulatedTestbed, engine: Engine, prompt: list[int]) -> int:
    """Run a prompt, remove it from the device, and return its restored tokens."""
    reply = engine.complete(prompt)
    testbed.evict(engine)
    return reply.external_tokens


def empty_memory(testbed: EmulatedTestbed) -> None:
    testbed.restart(testbed.cluster.gateway)
    testbed.wait_for_memory_tier()


def card_bytes(testbed: EmulatedTestbed, direction: str) -> list[int]:
    """Return the bytes that the first gateway has "read" from each card, or has "written" to it."""
    metrics = {card.serial: card.metrics for card in testbed.cluster.gateway.status().cards}
    return [metrics[card.serial][f"{direction}_bytes_total"] for card in testbed.cluster.cards]


def spread(testbed: EmulatedTestbed, layout: str, engine: Engine, length: int = 3 * PART) -> list[int]:
    """Return a prompt with one `PART` in memory, a second on the own card, and the rest on the peer."""
    prompt = testbed.tokens(length + 5)
    for parts in (1, 2):
        run(testbed, engine, prompt[: parts * PART + 5])
    run(testbed, start(testbed, layout, gateway=1, options=ALWAYS_LOAD), prompt)
    empty_memory(testbed)
    run(testbed, engine, prompt[: PART + 5])
    return prompt


@pytest.mark.parametrize("layout", [pytest.param("dense", marks=pytest.mark.gate), "window", "recurrent"])
def test_memory_serves_while_the_card_is_hung_or_dead(testbed: EmulatedTestbed, layout: str) -> None:
    engine = start(testbed, layout, ranks=2, options={"staging_bytes": 1})
    chat = testbed.tokens(PART + 5)
    run(testbed, engine, chat)
    with testbed.card_fault("retrieve hang"):
        assert run(testbed, engine, chat) == PART
        assert not testbed.affected_cards()

    testbed.cluster.cards[0].kill()
    testbed.cluster.wait_active()
    chat += testbed.tokens(2 * PART)  # This turn needs more than all staging buffers.
    assert run(testbed, engine, chat) == PART
    assert run(testbed, engine, chat) == 3 * PART
    testbed.assert_clean(engine)


@ALL_LAYOUTS
def test_hit_in_memory_overtakes_the_loads_from_a_card(testbed: EmulatedTestbed, layout: str) -> None:
    engine = start(testbed, layout, blocks=1000, options=ALWAYS_LOAD | {"io_timeout": 600})
    on_card = [testbed.tokens(2 * PART + 5) for _ in range(6)]
    in_memory = [on_card[0][: PART + 5], testbed.tokens(PART + 5)]
    engine.complete_all(on_card)
    testbed.evict(engine)
    empty_memory(testbed)
    for prompt in in_memory:
        run(testbed, engine, prompt)

    with testbed.card_fault("retrieve hang"):
        for prompt in on_card:
            engine.submit(prompt)
        testbed.step_until(engine, testbed.affected_cards, "the loads")
        for prompt in in_memory:
            request = engine.submit(prompt)
            while not (replies := engine.take_replies()):
                engine.step()
            assert [(reply.request_id, reply.external_tokens) for reply in replies] == [(request, PART)]
        assert engine.stats().metrics["akv_load_failed_blocks"] == 0


@ALL_LAYOUTS
@pytest.mark.usefixtures("peer", "always_load")
def test_hit_in_three_places_is_restored_and_reaches_the_own_card(
    testbed: EmulatedTestbed, cluster: ShapedCluster, layout: str
) -> None:
    engine = start(testbed, layout)
    prompt = spread(testbed, layout, engine)
    before = [testbed.counter("memory_hits"), *card_bytes(testbed, "read")]
    assert run(testbed, engine, prompt) == 3 * PART
    after = [testbed.counter("memory_hits"), *card_bytes(testbed, "read")]
    assert all(new > old for old, new in zip(before, after, strict=True))
    assert run(testbed, engine, prompt) == 3 * PART
    assert card_bytes(testbed, "read") == after[1:]

    cluster.wait_until(lambda: not testbed.counter("prefix_copies_pending"), "the copies")
    cluster.cards[1].kill()
    empty_memory(testbed)
    assert run(testbed, engine, prompt) == 3 * PART
    testbed.assert_clean(engine)


@ALL_LAYOUTS
@pytest.mark.parametrize("parts", [2, 3], ids=["own_card", "peer"])
@pytest.mark.usefixtures("peer", "always_load")
def test_failure_of_the_farthest_part_costs_only_that_part(
    testbed: EmulatedTestbed, cluster: ShapedCluster, layout: str, parts: int
) -> None:
    engine = start(testbed, layout)
    prompt = spread(testbed, layout, engine)[: parts * PART + 5]
    for card in cluster.cards[parts - 2 :]:  # The peer also has the second part.
        card.control("fault retrieve error status=0x87")  # Emulates an eviction after the lookup.
    assert run(testbed, engine, prompt) == (parts - 1) * PART
    testbed.assert_clean(engine)


@pytest.mark.parametrize(
    ("layout", "blocks"), [pytest.param("window", 160, marks=pytest.mark.gate), ("recurrent", 70)]
)
@pytest.mark.usefixtures("always_load")
def test_prompt_that_fills_most_of_the_device_runs_after_its_load_has_failed(
    testbed: EmulatedTestbed, cluster: ShapedCluster, layout: str, blocks: int
) -> None:
    """vLLM keeps the failed load's blocks reserved, so a second load, of the part in memory, cannot fit."""
    flags = {"max_model_len": 3 * PART + 16, "max_num_batched_tokens": 256}
    engine = start(testbed, layout, blocks=blocks, flags=flags)
    prompt = testbed.tokens(3 * PART + 5)
    for parts in (1, 3):
        run(testbed, engine, prompt[: parts * PART + 5])
    empty_memory(testbed)
    run(testbed, engine, prompt[: PART + 5])
    cluster.cards[0].control("fault retrieve error status=0x87")
    assert run(testbed, engine, prompt) <= PART
    assert engine.stats().metrics["akv_load_failed_blocks"]
    testbed.assert_clean(engine)


@ALL_LAYOUTS
@pytest.mark.usefixtures("small_chunks")
def test_declined_peer_costs_only_its_part(
    testbed: EmulatedTestbed, cluster: ShapedCluster, peer: LocalCard, layout: str
) -> None:
    engine = start(testbed, layout, gpu=Gpu(tokens_per_second=10_000))
    # The peer's part must outlast the measurement of its rate, which can take more than one `PART`.
    length = 7 * PART
    prompt = spread(testbed, layout, engine, length)
    cluster.set_rate(SLOW_LINK / 2, peer)
    assert 2 * PART <= run(testbed, engine, prompt) < length
    assert engine.stats().metrics["akv_declined_loads"]
    testbed.assert_clean(engine)


@ALL_LAYOUTS
@pytest.mark.usefixtures("small_chunks")
def test_declined_hit_enters_memory_without_using_the_card(
    testbed: EmulatedTestbed, cluster: ShapedCluster, layout: str
) -> None:
    engine = start(testbed, layout, gpu=Gpu(tokens_per_second=10_000))
    first, second = (testbed.tokens(3 * PART + 5) for _ in range(2))
    for prompt in (first, second):
        run(testbed, engine, prompt)
    empty_memory(testbed)
    cluster.set_rate(SLOW_LINK)
    assert run(testbed, engine, first) < 3 * PART  # This load measures the card.

    before = [card_bytes(testbed, direction) for direction in ("read", "written")]
    assert run(testbed, engine, second) == 0
    for prompt in (first, second):
        assert run(testbed, engine, prompt) == 3 * PART
    assert [card_bytes(testbed, direction) for direction in ("read", "written")] == before
    testbed.assert_clean(engine)


@pytest.mark.parametrize(("layout", "blocks"), [("dense", 56), ("window", 110), ("recurrent", 48)])
@pytest.mark.usefixtures("always_load")
def test_stores_for_a_slow_card_are_hits_in_memory_and_reach_the_card_later(
    testbed: EmulatedTestbed, cluster: ShapedCluster, layout: str, blocks: int
) -> None:
    length = 512
    options = {"chunk_tokens": 1, "staging_bytes": 1 << 20}
    flags = {"max_model_len": 640, "max_num_batched_tokens": 256}
    engine = start(testbed, layout, blocks=blocks, options=options, flags=flags, kv_events=True)
    cluster.set_rate(SLOW_LINK / 10)
    prompts = [testbed.tokens(length + 1) for _ in range(6)]
    engine.complete_all(prompts)
    metrics = engine.stats().metrics
    assert metrics["akv_store_dropped_blocks"] == 0
    assert testbed.counter("backlog_blocks") > 0
    announced = [event for event in engine.take_events() if event.get("medium") == "STORAGE"]
    assert len(announced) * engine.block_bytes() <= metrics["akv_store_bytes"]

    for prompt in prompts:
        assert engine.reset()
        assert engine.complete(prompt).external_tokens == length
    # A repeated write reads the envelope of the stored value, but no block is read.
    assert sum(card_bytes(testbed, "read")) < engine.block_bytes()

    cluster.set_rate(UNLIMITED)
    cluster.wait_until(lambda: not testbed.counter("backlog_blocks"), "the backlog")
    empty_memory(testbed)
    assert [run(testbed, engine, prompt) for prompt in prompts] == [length] * len(prompts)
    testbed.assert_clean(engine)
