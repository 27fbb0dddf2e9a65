"""akv behind another connector in a `MultiConnector`."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from bench.vllm.emulated.layouts import DENSE, LAYOUTS
from bench.vllm.emulated.results import WrongKvError
from tests.support.emulated_replica import LORA_FLAGS
from tests.support.emulated_testbed import CPU_TIER, EmulatedTestbed

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

# The same code, but akv knows nothing about a connector that comes with a module.
FOREIGN = CPU_TIER | {
    "kv_connector_module_path": "vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector"
}
STORED = 128


@pytest.mark.parametrize(("layout", "in_tier"), [("dense", 256), ("dense", 320), ("window", 256)])
def test_cards_supply_only_what_the_tier_lacks(testbed: EmulatedTestbed, layout: str, in_tier: int) -> None:
    options = {"chunk_tokens": 128}
    engine = testbed.engine(LAYOUTS[layout], sibling=CPU_TIER, options=options)
    peer = testbed.engine(LAYOUTS[layout], options=options, gateway=1)
    prompt = testbed.tokens(1025)
    engine.complete(prompt[: in_tier + 1])
    peer.complete(prompt[:769])

    assert engine.reset(connector=False)
    reads = testbed.counter("hits")
    assert engine.complete(prompt[: in_tier + 1]).external_tokens == in_tier
    assert testbed.counter("hits") == reads

    assert engine.reset(connector=False)
    assert engine.complete(prompt).external_tokens == 768
    windows = 2 if layout == "window" else 0
    assert testbed.counter("hits") - reads == 4 + windows

    testbed.evict(peer)
    assert peer.complete(prompt).external_tokens == 1024
    testbed.assert_clean(engine)


def change_behind_the_tier(testbed: EmulatedTestbed, change: str, setup: str | None = None) -> None:
    """Continue prompts whose beginnings the tier has from before a change, and read them on another engine."""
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

    install(engine, 1)
    install(reader, 1)
    for prompt in (first, later):  # The first arrives before the engine has looked at the change.
        assert engine.complete(prompt, adapter=adapter).cached_tokens == 0
    reader.complete(first, adapter=adapter)
    assert reader.complete(later, adapter=adapter).cached_tokens == 2 * STORED
    testbed.assert_clean(engine)


@pytest.mark.parametrize("change", ["weights", "adapter"])
def test_old_blocks_of_the_tier_reach_no_request_and_no_card(testbed: EmulatedTestbed, change: str) -> None:
    change_behind_the_tier(testbed, change)


@pytest.mark.nightly
@pytest.mark.parametrize("change", ["weights", "adapter"])
@pytest.mark.parametrize("bug", ["store_what_a_sibling_knows_by_old_hashes", "continue_from_stale_blocks"])
def test_planted_bug_is_caught(testbed: EmulatedTestbed, change: str, bug: str) -> None:
    with pytest.raises(WrongKvError):
        change_behind_the_tier(testbed, change, f"tests.support.emulated_bugs:{bug}")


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
