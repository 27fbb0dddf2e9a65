"""The overload benchmark offers the load that it states, and its verdicts notice a collapse."""

from itertools import chain
from pathlib import Path

import pytest

from bench.overload import report
from bench.overload.cases import AKV, NO_CACHE
from bench.overload.sweep import MEDIAN, P99, TRAFFIC, Turn, recovery_seconds
from bench.overload.testbed import restored_tokens
from bench.overload.workload import Phase, generate
from bench.publish import publish
from bench.results import Result
from bench.vllm.emulated.results import Reply


def example(useful: list[float], ttft: float = 1.0) -> Result:
    assumed = {"engines": 4, "prefill, tokens/s": 15_000, "cards": 2, "link, GB/s": 3.0}
    result = Result(suite="overload", conditions={"model": assumed})
    for load, rate in enumerate(useful, 1):
        for column in ("useful", "read"):
            result.add(f"model, {load}", column, TRAFFIC, rate)
        for unit in (MEDIAN, P99):
            result.add(f"model, {load}", AKV, unit, ttft if load == 2 else 0.5)
            result.add(f"model, {load}", NO_CACHE, unit, 1.0)
    return result


def test_turns_extend_their_conversation_on_another_engine_at_the_stated_rate() -> None:
    workload = generate([Phase(100, 50_000)], engines=4, max_tokens=100_000, seed="")
    latest = {history[:16]: history for history in workload.histories}
    turns = sorted(chain(*workload.arrivals), key=lambda arrival: arrival.at)
    reused = 0
    for turn in turns:
        prompt = bytes(turn.prompt)
        previous = latest.get(prompt[:16], b"")
        assert prompt.startswith(previous)
        assert len(previous) < len(prompt) <= 100_000
        reused += len(previous)
        latest[prompt[:16]] = prompt
    assert reused == pytest.approx(100 * 50_000, rel=0.02)
    assert len(turns) > 2 * len(latest)
    for own in workload.arrivals:
        assert len({bytes(turn.prompt[:16]) for turn in own}) == len(own)


def test_recomputed_tokens_are_not_useful() -> None:
    reply = Reply("", token_ids=[1, 2], external_tokens=960, computed_tokens=701)
    assert restored_tokens(reply, prompt_tokens=1000) == 300


@pytest.mark.parametrize(("engines", "seconds"), [(1, 7), (2, 2), (3, 0)])
def test_recovery_ends_with_the_backlog(engines: int, seconds: float) -> None:
    turns = [Turn(1, 2), Turn(7, 12), Turn(8, 14), Turn(9, 17), Turn(13, 20)]
    assert recovery_seconds(turns, burst_end=10, engines=engines) == seconds


@pytest.mark.parametrize(
    ("useful", "ttft", "missed"),
    [([1, 6, 5.5], 1.05, 0), ([1, 6, 4], 1, 1), ([0, 0, 0], 1, 1), ([1, 6, 6], 1.2, 2)],
)
def test_verdicts(useful: list[float], ttft: float, missed: int) -> None:
    assert report.summary(example(useful, ttft)).count("missed") == missed


def test_page_and_plot_state_the_assumptions(tmp_path: Path) -> None:
    result = example([1, 2])
    result.save(tmp_path / "build")
    page = tmp_path / "performance.md"
    page.write_text("<!-- benchmark overload -->\n<!-- end -->\n")
    publish(tmp_path / "build", tmp_path, [page])
    assert all(text in page.read_text() for text in ("emulated", "15,000"))
    plot = pytest.importorskip("bench.plot", reason="matplotlib is not installed; run `tools/setup plots`")
    plot.draw_overload(result, tmp_path / "plot.svg")
    assert all(text in (tmp_path / "plot.svg").read_text() for text in ("emulated", "15,000"))
