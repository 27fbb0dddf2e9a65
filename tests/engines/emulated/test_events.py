"""An engine announces the blocks on the cards to routers, in its KV events."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from bench.vllm.emulated.layouts import DENSE, LAYOUTS
from tests.support.emulated_testbed import EmulatedTestbed

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

STORED = 96  # Three chunks.


class Router:
    """An index of one engine's blocks on storage, with the requirements of llm-d's and Dynamo's routers."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._prefixes: dict[object, list[int]] = {}

    def known_tokens(self, prompt: list[int]) -> int:
        """Follow the engine's new events, and count the tokens of a prompt that are in announced blocks."""
        self._engine.wait_idle()
        for event in self._engine.take_events():
            if event["type"] == "AllBlocksCleared":
                self._prefixes.clear()
            elif event["medium"] == "STORAGE":
                assert event.get("locality") != "REMOTE"
                assert event["group_idx"] == 0
                [block] = event["block_hashes"]
                if event["type"] == "BlockRemoved":
                    del self._prefixes[block]
                    continue
                assert block not in self._prefixes
                parent = event["parent_block_hash"]
                self._prefixes[block] = (self._prefixes[parent] if parent else []) + event["token_ids"]
        matches = (prefix for prefix in self._prefixes.values() if prompt[: len(prefix)] == prefix)
        return max(map(len, matches), default=0)


@pytest.mark.usefixtures("small_chunks")
def test_restored_prefix_is_announced_by_a_new_engine_and_after_a_reset(testbed: EmulatedTestbed) -> None:
    prompt = testbed.tokens(STORED + 1)
    old = testbed.engine(DENSE, kv_events=True)
    old.complete(prompt)
    assert Router(old).known_tokens(prompt) == STORED

    new = testbed.engine(DENSE, kv_events=True)
    router = Router(new)
    for turn in (1, 2):
        prompt += testbed.tokens(STORED)
        assert new.complete(prompt).external_tokens == turn * STORED
        assert router.known_tokens(prompt) == (turn + 1) * STORED
        testbed.evict(new)
    testbed.assert_clean(new)


@pytest.mark.usefixtures("small_chunks")
def test_least_recently_used_chunks_are_removed(testbed: EmulatedTestbed) -> None:
    engine = testbed.engine(DENSE, kv_events=True, setup="tests.support.emulated_hooks:announce_few_chunks")
    router = Router(engine)
    active, idle, new = (testbed.tokens(STORED + 1) for _ in range(3))
    for prompt in (active, idle, [*active, *testbed.tokens(1)], new):
        engine.complete(prompt)
        assert router.known_tokens(prompt) == STORED
    assert router.known_tokens(active) == STORED
    assert router.known_tokens(idle) == 0


@pytest.mark.parametrize("layout", ["window", "recurrent"])
def test_hybrid_model_announces_all_of_its_full_attention(testbed: EmulatedTestbed, layout: str) -> None:
    engine = testbed.engine(LAYOUTS[layout], kv_events=True)
    prompt = testbed.tokens(1025)
    for _ in ("stored", "restored"):
        engine.complete(prompt)
        engine.wait_idle()
        stored = [event for event in engine.take_events() if event.get("medium") == "STORAGE"]
        full = [event for event in stored if event["kv_cache_spec_kind"] == "full_attention"]
        assert [token for event in full for token in event["token_ids"]] == prompt[:1024]
        testbed.evict(engine)
