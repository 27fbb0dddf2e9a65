"""Random histories at the default timeouts: no wrong byte, no failed or stuck request, and no leak.

`make soak` sets AKV_HISTORY_REQUESTS and AKV_HISTORY_SEED, for longer histories on random engines.
"""

import itertools
import os
from collections.abc import Iterator
from dataclasses import replace

import pytest

from akv.cli.local import LocalCluster
from bench.vllm.emulated.results import WrongKvError
from tests.support.emulated_history import MAX_TOKENS, History, Scenario
from tests.support.emulated_testbed import EmulatedTestbed

SOAK_REQUESTS = int(os.environ.get("AKV_HISTORY_REQUESTS", "0"))
REQUESTS = 500 if SOAK_REQUESTS else 80
# The memory tier holds only some of the chats, so that hits come from memory, from cards, and from both.
SMALL_TIER = {"memory_tier_size": 4 << 20}
GATE_SCENARIOS = (
    Scenario("dense", outages=True),
    Scenario("window", chunk_tokens=1, tier=True),
)
SCENARIOS = (
    *GATE_SCENARIOS,
    Scenario("recurrent", ranks=2, chunk_tokens=1),
    Scenario("dense", chunk_tokens=128, tier=True),
    Scenario("mla", ranks=2, chunk_tokens=64, late_flush=True),
    Scenario("odd_window"),
    Scenario("odd_window", stages=2, chunk_tokens=64, late_flush=True),
    Scenario("local", chunk_tokens=64),
    Scenario("recurrent", match_unit=16, late_flush=True),
    # vLLM zeroes the reused blocks of this layout.
    Scenario("deepseek_v32", chunk_tokens=128, late_flush=True, synchronous=True),
    Scenario("deepseek_v4", chunk_tokens=1),
)
CONTEXT_PARALLEL_SCENARIOS = (
    Scenario("dense", ranks=2, context_ranks=2, stages=2, chunk_tokens=1),
    Scenario("mla", ranks=2, context_ranks=2),
    Scenario("recurrent", ranks=2, context_ranks=2),
    Scenario("recurrent", ranks=2, context_ranks=2, chunk_tokens=1, match_unit=16),
)
DIVIDED_LOAD_SCENARIOS = (
    Scenario("mla", ranks=2, chunk_tokens=1, outages=True),
    Scenario("mla", ranks=2, stages=2, chunk_tokens=64),
    Scenario("deepseek_v32", ranks=4, chunk_tokens=128, synchronous=True),
    Scenario("deepseek_v4", ranks=2, chunk_tokens=1),
    Scenario("mla_with_draft", ranks=2, chunk_tokens=64),
    Scenario("mla_with_states", ranks=2, chunk_tokens=1),
)
NO_MEMORY_SCENARIOS = (
    Scenario("dense", outages=True, no_memory=True),
    Scenario("recurrent", ranks=2, chunk_tokens=1, no_memory=True),
)
RANDOM_SEEDS = range(100, 116)


def scenarios() -> Iterator[object]:
    seeds = itertools.count(int(os.environ.get("AKV_HISTORY_SEED", "0")))
    if SOAK_REQUESTS:
        for _ in range(0, SOAK_REQUESTS, 2 * REQUESTS):  # Each request is also read back.
            yield Scenario.from_seed(next(seeds))
        return
    for scenario in SCENARIOS:
        marks = [pytest.mark.gate] if scenario in GATE_SCENARIOS else []
        yield pytest.param(replace(scenario, seed=next(seeds)), marks=marks)


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(cards=3, gateways=2, settings=SMALL_TIER) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def memory_tier(testbed: EmulatedTestbed, scenario: Scenario) -> None:
    testbed.use_memory_tier(not scenario.no_memory, SMALL_TIER)


@pytest.mark.parametrize(
    "scenario",
    [
        *scenarios(),
        *CONTEXT_PARALLEL_SCENARIOS,
        *DIVIDED_LOAD_SCENARIOS,
        *NO_MEMORY_SCENARIOS,
        *(Scenario.from_seed(seed) for seed in RANDOM_SEEDS),
    ],
    ids=str,
)
def test_history(testbed: EmulatedTestbed, scenario: Scenario) -> None:
    testbed.timeouts.clear()
    history = History(testbed, scenario)
    history.run(REQUESTS)
    restored = history.read_back()
    print(f"{scenario}: {dict(history.counts)}; another engine restored {restored} tokens")
    assert restored > 0

    # No fault has cost the engine its ability to cache, as leaked buffers would. The prompt can fill the
    # device, where stores yield their blocks to the request. A repetition then stores the dropped chunks.
    prompt = testbed.tokens(MAX_TOKENS - 1)

    def restores_a_long_prompt() -> bool:
        history.engine.complete(prompt)
        testbed.evict(history.engine)
        return history.engine.complete(prompt).computed_tokens <= 256

    testbed.cluster.wait_until(restores_a_long_prompt, "the engine to cache again")


@pytest.mark.parametrize(
    ("bug", "scenario"),
    [
        ("copy_without_the_fence", Scenario("dense", chunk_tokens=1)),
        ("store_in_the_step_that_computes", Scenario("window", chunk_tokens=64)),
        ("report_loads_before_they_end", Scenario("mla", ranks=2, chunk_tokens=1)),
        ("load_without_skipping_blocks", Scenario("dense", chunk_tokens=128)),
    ],
    ids=str,
)
def test_planted_bug_is_caught(testbed: EmulatedTestbed, bug: str, scenario: Scenario) -> None:
    history = History(testbed, scenario, setup=f"tests.support.emulated_bugs:{bug}")

    def search() -> None:
        for _ in range(50):
            history.run(REQUESTS)
            history.read_back()

    with pytest.raises(WrongKvError):
        search()
    print(f"{bug}: caught after {history.counts['requests']} requests")
