"""The manual and the README's plot show exactly the committed raw results."""

from __future__ import annotations

import re
from pathlib import Path
from statistics import fmean

import pytest

from bench.__main__ import SUITES
from bench.publish import PAGES, publish, render_page
from bench.results import Result
from tests.support.paths import REPO_ROOT

HOST_MEMORY = REPO_ROOT / "docs/benchmarks/host-memory.json"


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
    committed = {path.stem for path in (REPO_ROOT / "docs/benchmarks").iterdir()}
    assert set(re.findall(r"<!-- benchmark (\S+) -->", pages)) == committed == set(SUITES)


def test_plot_shows_the_committed_result_and_says_that_it_is_simulated() -> None:
    rows = Result.model_validate_json(HOST_MEMORY.read_bytes()).samples["requests/s"]
    svg = (REPO_ROOT / "docs/images/host-memory.svg").read_text()
    assert "simulated" in svg
    for tier, column in (("0", "no drives"), ("0", "akv, 8 drives"), ("128", "filesystem tier, 8 drives")):
        assert f">{fmean(rows[tier][column]):.2f}<" in svg, "run `make performance`"


def test_plot_is_reproducible(tmp_path: Path) -> None:
    plot = pytest.importorskip("bench.plot", reason="matplotlib is not installed; run `tools/setup plots`")
    result = Result.model_validate_json(HOST_MEMORY.read_bytes())
    for name in ("first.svg", "second.svg"):
        plot.draw_host_memory(result, tmp_path / name)
    assert (tmp_path / "first.svg").read_text() == (tmp_path / "second.svg").read_text()
