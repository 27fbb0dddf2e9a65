"""The manual and the README show exactly the committed raw results."""

from __future__ import annotations

import re
from pathlib import Path
from statistics import fmean

import pytest

from bench.__main__ import SUITES
from bench.agents import setups
from bench.publish import PAGES, publish, render_page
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


@pytest.mark.parametrize("name", PAGES)
def test_page_matches_the_committed_results(name: str) -> None:
    page = REPO_ROOT / name
    assert page.read_text() == render_page(page, REPO_ROOT / "docs"), "run `make performance`"


@pytest.mark.parametrize("kind", ["full", "quick", "partial"])
def test_only_full_runs_are_published(tmp_path: Path, kind: str) -> None:
    page = tmp_path / "performance.md"
    page.write_text("before\n<!-- benchmark example -->\noutdated\n<!-- end -->\nafter\n")
    example(quick=kind == "quick", partial=kind == "partial").save(tmp_path / "build")
    publish(tmp_path / "build", tmp_path, [page])
    text = page.read_text()
    assert text.startswith("before\n")
    assert text.endswith("after\n")
    assert "outdated" not in text
    assert ("| GET 2 MiB x32 | 2.00 |" in text) == (kind == "full")
    assert (tmp_path / "benchmarks/example.json").exists() == (kind == "full")


def test_every_benchmark_and_every_committed_result_has_a_table() -> None:
    pages = "".join((REPO_ROOT / name).read_text() for name in PAGES)
    names = {path.stem for path in (REPO_ROOT / "docs/benchmarks").iterdir()}
    assert set(re.findall(r"<!-- benchmark (\S+) -->", pages)) == names == set(SUITES)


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


@pytest.mark.parametrize(("drives", "case"), [("8 drives", "one-server"), ("1 drive", "70b-1d")])
def test_readme_shows_the_committed_request_rates(drives: str, case: str) -> None:
    rates = committed("agents").samples[setups.REQUESTS][case]
    systems = [setups.AKV, *setups.DISK_CACHES, setups.FILESYSTEM_TIER]
    row = README.partition(f"| Requests/s, {drives} |")[2].splitlines()[0]
    assert re.findall(r"\d\.\d+", row) == [f"{fmean(rates[setups.SYSTEMS[name]]):.2f}" for name in systems]
