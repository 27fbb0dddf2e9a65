"""The manual and the README show exactly the committed raw results."""

from __future__ import annotations

import re
from pathlib import Path
from statistics import fmean

import pytest

from bench.__main__ import SUITES
from bench.agents import setups
from bench.publish import PAGE, UNPUBLISHED, publish, render_page
from bench.results import Result
from bench.suites.size import SAVED
from tests.support.paths import REPO_ROOT

README = (REPO_ROOT / "README.md").read_text()


def committed(name: str) -> Result:
    return Result.model_validate_json((REPO_ROOT / f"docs/benchmarks/{name}.json").read_bytes())


def example(*, quick: bool = False, partial: bool = False) -> Result:
    result = Result(suite="example", quick=quick, partial=partial)
    for case in ("PUT 1 MiB x32", "GET 1 MiB x32", "PUT 2 MiB x32", "GET 2 MiB x32"):
        for value in (1.0, 4.0, 2.0):
            result.add(case, "region", "GB/s", value)
    return result


def test_page_matches_the_committed_results() -> None:
    assert PAGE.read_text() == render_page(PAGE, REPO_ROOT / "docs"), "run `make performance`"


@pytest.mark.parametrize("kind", ["full", "quick", "partial"])
def test_only_full_runs_are_published(tmp_path: Path, kind: str) -> None:
    page = tmp_path / "performance.md"
    page.write_text("before\n<!-- benchmark example -->\noutdated\n<!-- end -->\nafter\n")
    example(quick=kind == "quick", partial=kind == "partial").save(tmp_path / "build")
    publish(tmp_path / "build", tmp_path, page)
    text = page.read_text()
    assert text.startswith("before\n")
    assert text.endswith("after\n")
    assert "outdated" not in text
    assert ("| GET 2 MiB x32 | 2.00 |" in text) == (kind == "full")
    assert (tmp_path / "benchmarks/example.json").exists() == (kind == "full")


def test_every_benchmark_and_every_committed_result_has_a_table() -> None:
    names = {path.stem for path in (REPO_ROOT / "docs/benchmarks").iterdir()}
    tables = set(re.findall(r"<!-- benchmark (\S+) -->", PAGE.read_text()))
    assert tables == names | {"gpu"} == SUITES.keys() - UNPUBLISHED


def test_all_results_without_a_gpu_come_from_one_kind_of_machine() -> None:
    machines = [committed(name).machine for name in SUITES.keys() - {*UNPUBLISHED, "gpu"}]
    assert len({(machine["cpu"], machine["cores"], machine["kernel"]) for machine in machines}) == 1


def test_plot_and_its_description_show_the_committed_prediction() -> None:
    saved = committed("size").samples[SAVED].values()
    svg = (REPO_ROOT / "docs/images/saved-prefill.svg").read_text()
    assert "predicted" in svg
    expected = [f"{row[rate][0]:.0f}" for rate in ("1", "4") for row in saved]
    assert re.findall(r">(\d+) %", svg) == expected, "run `make performance`"
    for row in saved:
        assert f"{row['1'][0]:.0f} and {row['4'][0]:.0f} %" in README


def test_plot_is_reproducible(tmp_path: Path) -> None:
    plot = pytest.importorskip("bench.plot", reason="matplotlib is not installed; run `tools/setup plots`")
    for name in ("first.svg", "second.svg"):
        plot.draw_saved_prefill(committed("size"), tmp_path / name)
    assert (tmp_path / "first.svg").read_text() == (tmp_path / "second.svg").read_text()


@pytest.mark.parametrize(
    ("title", "case"),
    [
        ("1 TiB of memory, 8 drives", "one-server"),
        ("1 TiB of memory, 1 drive", "70b-1d"),
        ("256 GiB of memory, 1 drive", "70b-256"),
        ("1 TiB of memory, a network volume", "70b-net"),
    ],
)
def test_readme_shows_the_committed_request_rates(title: str, case: str) -> None:
    rates = committed("agents").samples[setups.REQUESTS][case]
    means = {system: fmean(rates[name]) for system, name in setups.SYSTEMS.items() if name in rates}
    best_rival = max(mean for system, mean in means.items() if system in setups.RIVALS)
    assert f"| {title} | {best_rival:.2f} | {means[setups.AKV]:.2f} | {means[setups.IDEAL]:.2f} |" in README
