"""akv behind another connector in a `MultiConnector`."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from bench.vllm.emulated.layouts import DENSE, LAYOUTS, RECURRENT
from bench.vllm.emulated.results import WrongKvError
from tests.support.emulated_replica import LORA_FLAGS
from tests.support.emulated_testbed import CPU_TIER, FOREIGN, EmulatedTestbed

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

STORED = 256


@pytest.mark.parametrize("layout", ["dense", "window", "recurrent"])
def test_cards_serve_only_longer_hits_than_the_tier(testbed: EmulatedTestbed, layout: str) -> None:
    options = {"chunk_tokens": 128}
    engine = testbed.engine(LAYOUTS[layout], sibling=CPU_TIER, options=options)
    peer = testbed.engine(LAYOUTS[layout], options=options, gateway=1)
    prompt = testbed.tokens(1025)
    engine.complete(prompt[:257])
    assert engine.reset(connector=False)
    with testbed.expect_restored() as tokens:
        assert engine.complete(prompt[:513]).external_tokens == 256
        assert engine.stats().metrics["akv_load_bytes"] == 0
        assert peer.complete(prompt[:769]).external_tokens == 512  # It was stored after a load from the tier.
        tokens.append(512)

    assert engine.reset(connector=False)
    assert engine.complete(prompt).external_tokens == 768
    testbed.evict(peer)
    assert peer.complete(prompt).external_tokens == 1024
    testbed.assert_clean(engine)


def change_behind_the_tier(testbed: EmulatedTestbed, change: str, setup: str) -> None:
    """Continue prompts that the tier knows from before a change, and read them on another engine."""
    engine = testbed.engine(DENSE, sibling=CPU_TIER, flags=LORA_FLAGS, setup=setup)
    reader = testbed.engine(DENSE, flags=LORA_FLAGS, role="kv_consumer")
    adapter = "tuned" if change == "adapter" else None

    def install(target: Engine, version: int) -> None:
        if adapter:
            target.write_adapter(adapter, version)
            target.load_adapter(adapter)
        else:
            target.update_weights(version)

    first, later = (testbed.tokens(2 * STORED + 1) for _ in range(2))
    install(engine, 0)
    for prompt in (first, later):
        engine.complete(prompt[: STORED + 1], adapter=adapter)
    assert engine.reset(connector=False)

    engine.submit(first, adapter=adapter)  # The tier sees it before akv knows of the change.
    install(engine, 1)
    install(reader, 1)
    engine.wait_idle()
    assert engine.complete(later, adapter=adapter).cached_tokens == 0
    engine.complete(first + testbed.tokens(STORED), adapter=adapter)
    reader.complete(first, adapter=adapter)
    assert reader.complete(later, adapter=adapter).cached_tokens == 2 * STORED
    testbed.assert_clean(engine)


@pytest.mark.parametrize("change", ["weights", "adapter"])
def test_old_blocks_of_the_tier_reach_no_card(testbed: EmulatedTestbed, change: str) -> None:
    change_behind_the_tier(testbed, change, "tests.support.emulated_hooks:keep_hashes_in_the_tier")


@pytest.mark.parametrize("change", ["weights", "adapter"])
@pytest.mark.parametrize("bug", ["store_what_a_sibling_knows_by_old_hashes", "continue_from_stale_blocks"])
def test_planted_bug_is_caught(testbed: EmulatedTestbed, change: str, bug: str) -> None:
    with pytest.raises(WrongKvError):
        change_behind_the_tier(testbed, change, f"tests.support.emulated_bugs:{bug}")


def test_request_after_a_reset_uses_the_cards_also_with_updated_weights(testbed: EmulatedTestbed) -> None:
    engine = testbed.engine(DENSE, sibling=CPU_TIER)
    prompt = testbed.tokens(STORED + 1)
    engine.complete(prompt)
    engine.update_weights(1)
    engine.complete([0])  # It finds out about the update.
    engine.complete(prompt)
    testbed.evict(engine)
    assert engine.complete(prompt).external_tokens == STORED


def test_nothing_is_stored_after_a_foreign_load(testbed: EmulatedTestbed) -> None:
    engine = testbed.engine(DENSE, sibling=FOREIGN)
    prompt = testbed.tokens(3 * STORED + 1)
    engine.complete(prompt[: STORED + 1])
    stored_bytes = engine.stats().metrics["akv_store_bytes"]
    assert stored_bytes > 0

    assert engine.reset(connector=False)
    assert engine.complete(prompt[: 2 * STORED + 1]).external_tokens == STORED
    assert engine.complete(prompt).cached_tokens == 2 * STORED  # It meets the foreign blocks on the device.
    assert engine.stats().metrics["akv_store_bytes"] == stored_bytes

    testbed.evict(engine)
    assert engine.complete(prompt).external_tokens == STORED  # akv still loads.
    testbed.assert_clean(engine)


@pytest.mark.parametrize(("unit", "hit"), [(16, 528), (32, 32)])
def test_local_hit_that_ends_inside_a_block_is_no_foreign_load(
    testbed: EmulatedTestbed, unit: int, hit: int
) -> None:
    engine = testbed.engine(RECURRENT, sibling=FOREIGN, flags={"prefix_match_unit": unit})
    chat = testbed.tokens(hit + 2)
    engine.complete(chat)
    chat += testbed.tokens(1025 - len(chat))
    reply = engine.complete(chat)
    assert (reply.cached_tokens, reply.external_tokens) == (hit, 0)
    testbed.evict(engine)
    assert engine.complete(chat).external_tokens == 1024
