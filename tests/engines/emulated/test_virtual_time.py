"""The simulation of `bench.agents`, and the choice between loading and recomputing. Times are virtual."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from bench.agents import report
from bench.agents.runner import simulate
from bench.agents.setups import (
    AGENT_CASES,
    AKV,
    ALWAYS_LOAD,
    COMPUTED,
    CPU_TIER,
    DECLINED,
    DISK_CACHES,
    ENGINE_CASES,
    FILESYSTEM_TIER,
    FURTHER_CASES,
    GPU_WAIT,
    HIT_TTFT,
    IDEAL,
    NO_CACHE,
    PER_TOKEN,
    READ,
    SYSTEMS,
    TTFT_P50,
    WRITTEN,
    Figures,
)
from bench.results import Result
from bench.suites import agents
from bench.vllm.emulated.client import Emulator
from bench.vllm.emulated.scaled_models import MODELS, STEP_SECONDS

Run = Callable[..., Figures]

_MODEL = MODELS["dense"]
# Of a hit of 100,000 tokens.
_RECOMPUTE_SECONDS = 100_000 / _MODEL.tokens_per_second
_GIGABYTES = 100_000 * _MODEL.token_bytes / 1e9


@pytest.fixture
def run(emulator: Emulator, tmp_path: Path) -> Run:
    cases = AGENT_CASES | FURTHER_CASES | ENGINE_CASES
    return lambda case, **changes: simulate(emulator, replace(cases[case], **changes), tmp_path)


def test_load_takes_the_time_of_its_link(run: Run) -> None:
    figures = run("cold", system=ALWAYS_LOAD, gbps=8)
    assert figures[HIT_TTFT] == pytest.approx(_GIGABYTES / 8, rel=0.1)
    assert figures[COMPUTED] < 1


def test_recompute_stalls_the_users_that_decode(run: Run) -> None:
    figures = run("decoding", system=NO_CACHE, hits=1, seconds=20, flat_cost=True)
    assert figures[HIT_TTFT] == pytest.approx(_RECOMPUTE_SECONDS, rel=0.01)
    assert figures[PER_TOKEN] == pytest.approx(1e3 * STEP_SECONDS * 20 / (20 - _RECOMPUTE_SECONDS), rel=0.03)


@pytest.mark.gate
def test_card_that_slows_down_is_given_up(run: Run) -> None:
    figures = run("slowdown")
    assert figures[DECLINED] == 1
    assert figures[HIT_TTFT] < 1.5 * _RECOMPUTE_SECONDS


def test_decoding_users_do_not_make_a_hit_wait_for_a_very_slow_card(run: Run) -> None:
    figures = run("decoding-slow-card", seconds=10)
    assert figures[HIT_TTFT] < _GIGABYTES / ENGINE_CASES["decoding-slow-card"].gbps / 2


@pytest.mark.gate
def test_hit_is_loaded_if_recomputing_it_would_stall_other_users(run: Run) -> None:
    assert _GIGABYTES / 4 > _RECOMPUTE_SECONDS
    figures = run("decoding", gbps=4, hits=1, seconds=12)
    assert figures[PER_TOKEN] < 1.1 * 1e3 * STEP_SECONDS


@pytest.mark.gate
def test_short_prompts_do_not_make_a_long_hit_look_cheap(run: Run) -> None:
    assert run("mixed-short-replies", hits=1, seconds=25)[COMPUTED] < 1


def test_engine_that_has_computed_nothing_loads_a_long_hit_from_a_middling_card(run: Run) -> None:
    assert run("cold-slow-gpu")[DECLINED] == 0


@pytest.mark.gate
def test_miss_waits_less_than_a_step_for_its_lookup(run: Run) -> None:
    with_akv, without = (run("misses-short", seconds=5, **changes) for changes in ({}, {"system": NO_CACHE}))
    assert with_akv[TTFT_P50] < without[TTFT_P50] + STEP_SECONDS / 2


def test_engines_of_one_simulation_share_their_blocks(run: Run) -> None:
    # The simulation also fails by itself if the engines announce different fingerprints.
    figures = run("round-robin", engines=2, users=3, tier_gib=160, seconds=80)
    assert figures[COMPUTED] < 20


def test_no_store_is_lost_without_a_memory_tier(run: Run) -> None:
    # The simulation also fails by itself if the warm-up loses a store.
    figures = run("one-server", tier_gib=0, seconds=40)
    assert figures[COMPUTED] < 20


def test_memory_tier_serves_hits_in_front_of_a_slow_small_card(run: Run) -> None:
    figures = run("70b-boot", users=36, seconds=40)
    assert figures[COMPUTED] < 20
    assert figures[READ] < 0.01


def test_filesystem_tier_restores_what_the_cpu_tier_has_evicted(run: Run) -> None:
    with_files = run("one-server", system=FILESYSTEM_TIER, tier_gib=600, seconds=60)
    without_files = run("one-server", system=CPU_TIER, tier_gib=600, seconds=60)
    assert with_files[COMPUTED] < without_files[COMPUTED] / 2


@pytest.mark.parametrize("system", DISK_CACHES)
def test_vllms_disk_caches_restore_without_a_cpu_tier(run: Run, system: str) -> None:
    figures = run("one-server", system=system, tier_gib=0, seconds=40)
    assert figures[COMPUTED] < 20
    assert figures[WRITTEN] > 0


def test_only_a_case_that_charges_cpu_time_reports_waiting_gpus(run: Run) -> None:
    assert GPU_WAIT in run("small-blocks", users=3, tier_gib=160, seconds=60)
    assert GPU_WAIT not in run("one-server", users=3, tier_gib=160, seconds=60)


def test_vllms_tiers_refuse_blocks_that_they_would_pad(run: Run) -> None:
    with pytest.raises(ValueError, match="pad"):
        run("one-server", system=CPU_TIER, block_tokens=64, tier_gib=160)


def test_same_setup_gives_the_same_figures(run: Run) -> None:
    first, second = (run("slow-cards", users=6, engines=2, seconds=80) for _ in range(2))
    assert first == second


def test_quick_benchmark_compares_akv_with_its_rivals_and_an_ideal_cache(emulator: Emulator) -> None:
    result = Result(suite="agents", quick=True)
    agents.measure(emulator, result, seeds=1, trace=None, quick=True)
    rows = result.samples[COMPUTED]
    assert {SYSTEMS[system] for system in DISK_CACHES} < rows["one-server"].keys()
    assert all(row[SYSTEMS[AKV]] and row[SYSTEMS[IDEAL]][0] < 20 for row in rows.values())
    assert "hybrid" in report.tables(result)
