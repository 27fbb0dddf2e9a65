"""The manual and the README show exactly the committed raw results."""

from __future__ import annotations

import re
from pathlib import Path
from statistics import median

import pytest

from bench.__main__ import SUITES
from bench.gpu.comparison import CONVERSATIONS, NEW_PROMPTS
from bench.gpu.systems import AKV, CPU_TIER, FS_TIER, NO_CACHE, SIMPLE_CPU
from bench.publish import PAGE, UNPUBLISHED, publish, render_page
from bench.restores import TTFT
from bench.results import Result, format_sample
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
    assert set(re.findall(r"<!-- benchmark (\S+) -->", PAGE.read_text())) == names
    assert names == SUITES.keys() - UNPUBLISHED


def test_all_results_without_a_gpu_come_from_two_cores() -> None:
    assert {committed(name).machine["cores"] for name in SUITES.keys() - {*UNPUBLISHED, "gpu"}} == {2}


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
    ("title", "table", "row"),
    [
        ("First token of 32,768 tokens in memory, ms", TTFT, "hit from memory, 32,768 tokens"),
        ("First token of 8,192 tokens on the drive, ms", TTFT, "hit from the drive, 8,192 tokens"),
        ("First token of 32,768 tokens on the drive, ms", TTFT, "hit from the drive, 32,768 tokens"),
        ("New prompts, tokens/s", NEW_PROMPTS, "tokens/s"),
        ("Conversations that overflow the GPU, requests/s", CONVERSATIONS, "requests/s"),
        ("Busy cores during those conversations", CONVERSATIONS, "busy cores"),
    ],
)
def test_readme_shows_the_committed_figures_of_the_gpu(title: str, table: str, row: str) -> None:
    result = committed("gpu")
    rows = result.samples[table]
    # Without a cache, every hit is a miss.
    no_cache = median(rows[re.sub("hit from [a-z ]+", "miss", row)][NO_CACHE])
    rivals = [median(rows[row][name]) for name in (CPU_TIER, SIMPLE_CPU, FS_TIER) if name in rows[row]]
    best_rival = max(rivals) if row.endswith("/s") else min(rivals)
    cells = map(format_sample, (no_cache, best_rival, median(rows[row][AKV])))
    assert f"| {title} | {' | '.join(cells)} " in README
    assert result.machine["gpu"] in README
