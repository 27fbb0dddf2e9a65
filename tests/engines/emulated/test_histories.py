"""Random histories at the default timeouts: no wrong byte, no failed or stuck request, and no leak.

`make soak` sets AKV_HISTORY_REQUESTS and AKV_HISTORY_SEED, for longer histories on random engines.
"""

import itertools
import os
from collections.abc import Iterator

import pytest

from akvcli.local import LocalCluster
from bench.vllm.emulated.layouts import LAYOUTS
from bench.vllm.emulated.results import WrongKvError
from tests.support.emulated_history import MAX_TOKENS, History, Scenario
from tests.support.emulated_testbed import IO_PATHS, EmulatedTestbed

SOAK_REQUESTS = int(os.environ.get("AKV_HISTORY_REQUESTS", "0"))
REQUESTS = 500 if SOAK_REQUESTS else 80


def scenarios() -> Iterator[Scenario]:
    seeds = itertools.count(int(os.environ.get("AKV_HISTORY_SEED", "0")))
    if SOAK_REQUESTS:
        for _ in range(0, SOAK_REQUESTS, 2 * REQUESTS):  # Each request is also read back.
            yield Scenario.from_seed(next(seeds))
        return
    # Each layout runs on both paths, once with one rank and once with two.
    for path, sizes in zip(IO_PATHS, [(2, 1), (1, 2)], strict=True):
        for layout, ranks in zip(LAYOUTS, itertools.cycle(sizes)):
            yield Scenario(layout, path, ranks, seed=next(seeds))
        yield Scenario("dense", path, sizes[1], outages=True, seed=next(seeds))
        yield Scenario("recurrent", path, match_unit=16, seed=next(seeds))
        yield Scenario("recurrent", path, late_flush=True, seed=next(seeds))
        # vLLM zeroes the reused blocks of this layout.
        yield Scenario("deepseek_v32", path, late_flush=True, synchronous=True, seed=next(seeds))


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(cards=3, gateways=2) as cluster:
        yield cluster


@pytest.mark.parametrize("scenario", list(scenarios()), ids=str)
def test_history(testbed: EmulatedTestbed, scenario: Scenario) -> None:
    testbed.timeouts.clear()
    history = History(testbed, scenario)
    history.run(REQUESTS)
    restored = history.read_back()
    print(f"{scenario}: {dict(history.counts)}; another engine restored {restored} tokens")
    assert restored > 0

    # No fault has cost the engine its ability to cache, as leaked host memory would.
    def restores_a_long_prompt() -> bool:
        prompt = testbed.tokens(MAX_TOKENS - 1)
        history.engine.complete(prompt)
        assert history.engine.reset(connector=False)  # A full reset would free what has leaked.
        return history.engine.complete(prompt).computed_tokens <= 256

    testbed.cluster.wait_until(restores_a_long_prompt, "the engine to cache again")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("bug", "scenario"),
    [
        ("trust_a_late_flush", Scenario("recurrent", "pool", late_flush=True)),
        ("flush_without_waiting", Scenario("dense", "pool")),
        ("copy_without_waiting_for_the_model", Scenario("window", "pool")),
        ("report_loads_before_they_end", Scenario("mla", "staged", ranks=2)),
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
