"""Ranks with identical KV read each byte once. The emulated GPUs check every rank's KV and collectives."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from bench.vllm.emulated.config import Gpu
from bench.vllm.emulated.layouts import LAYOUTS, MLA
from bench.vllm.emulated.results import CollectiveError, WrongKvError
from tests.support.emulated_testbed import EmulatedTestbed

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

STORED = 2048
# More steps than a load needs for its lookup, reads and broadcasts, unless the machine is busy.
LOAD_STEPS = 16


def stored_prompt(testbed: EmulatedTestbed, engine: Engine, tokens: int = STORED) -> list[int]:
    prompt = testbed.tokens(tokens + 5)
    engine.complete(prompt)
    testbed.evict(engine)
    return prompt


@pytest.mark.parametrize(
    ("layout", "ranks", "flags"),
    [
        ("deepseek_v32", 4, {}),
        ("mla", 8, {}),
        ("mla", 2, {"pipeline_parallel_size": 2}),
        ("mla", 2, {"async_scheduling": False}),
        ("deepseek_v4", 4, {"max_num_batched_tokens": 256}),
    ],
    ids=str,
)
def test_ranks_read_as_much_as_one_rank(
    testbed: EmulatedTestbed, layout: str, ranks: int, flags: dict[str, Any]
) -> None:
    """An idle engine broadcasts in steps without tokens. A short hit has fewer values than ranks."""
    read_bytes = []
    for size in (1, ranks):
        engine = testbed.engine(LAYOUTS[layout], ranks=size, flags=flags)
        for tokens in (256, 768, STORED + 256):
            assert engine.complete(stored_prompt(testbed, engine, tokens)).external_tokens == tokens
        read_bytes.append(engine.stats().metrics["akv_load_bytes"])
        testbed.assert_clean(engine)
    assert read_bytes[0] == read_bytes[1]


@pytest.mark.parametrize("layout", ["mla", "deepseek_v4"])
@pytest.mark.no_memory_tier
def test_one_rank_fails_a_read(testbed: EmulatedTestbed, layout: str) -> None:
    engine = testbed.engine(LAYOUTS[layout], ranks=4, flags={"max_num_batched_tokens": 256})
    for read in range(8):
        prompt = stored_prompt(testbed, engine)
        with testbed.card_fault(f"retrieve corrupt after={read} count=1"):
            assert engine.complete(prompt).external_tokens < STORED
    testbed.assert_clean(engine)


@pytest.mark.gate
def test_failed_load_keeps_the_prefix_that_all_ranks_have_read(testbed: EmulatedTestbed) -> None:
    engine = testbed.engine(MLA, ranks=4, setup="tests.support.emulated_hooks:fail_last_batch_last")
    assert engine.complete(stored_prompt(testbed, engine)).external_tokens == STORED * 3 // 4
    testbed.assert_clean(engine)


@pytest.mark.parametrize("event", ["abort", "reset", "sleep"])
@pytest.mark.parametrize("is_busy", [False, True], ids=["idle", "busy"])
def test_event_in_each_step_of_a_load(testbed: EmulatedTestbed, event: str, is_busy: bool) -> None:
    # The device is so small that the next request reuses the load's blocks.
    engine = testbed.engine(MLA, ranks=4, blocks=80, flags={"max_model_len": 2400}, gpu=Gpu(copy_delay=10))
    prompt = stored_prompt(testbed, engine)
    for steps in range(LOAD_STEPS):
        if is_busy:
            engine.submit(testbed.tokens(5), max_tokens=2 * LOAD_STEPS)
        request = engine.submit(prompt)
        engine.step(steps)
        if event == "abort":
            engine.abort(request)
        elif event == "reset":
            engine.reset()
        else:
            engine.sleep_and_wake(keep_requests=True)
        engine.complete(testbed.tokens(STORED), max_tokens=3)
        testbed.evict(engine)
    assert engine.complete(prompt).external_tokens == STORED
    testbed.assert_clean(engine)


@pytest.mark.gate
def test_requests_with_one_prefix_wait_for_its_broadcast(testbed: EmulatedTestbed) -> None:
    engine = testbed.engine(MLA, ranks=2)
    engine.complete_all([stored_prompt(testbed, engine)] * 4)
    metrics = engine.stats().metrics
    assert metrics["akv_load_bytes"] == metrics["akv_store_bytes"]


@pytest.mark.parametrize(
    ("bug", "error"), [("skip_broadcasts_on_one_rank", CollectiveError), ("skip_broadcasts", WrongKvError)]
)
def test_planted_bug_is_caught(testbed: EmulatedTestbed, bug: str, error: type[Exception]) -> None:
    prompt = stored_prompt(testbed, testbed.engine(MLA))
    engine = testbed.engine(MLA, ranks=2, setup=f"tests.support.emulated_bugs:{bug}")
    with pytest.raises(error):
        engine.complete(prompt)
