"""Copy results from build/bench to docs/benchmarks, and regenerate the tables and plots that show them.

A page marks each generated section with `<!-- benchmark NAME -->` and `<!-- end -->`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from bench.agents import report as agents_report
from bench.failures import report
from bench.overload import report as overload_report
from bench.results import REPO_ROOT, Result, require
from bench.suites import striping

PAGES = ("README.md", "docs/performance.md", "docs/failures.md")

_SECTION = re.compile(r"(<!-- benchmark ([\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)
# These benchmarks get a plot of all cases and only some tables: by unit, a pattern that selects the rows.
_PLOTTED = {
    "transfer": {"GB/s": " 2 MiB x32"},
    "peers": {"akv speedup": "", "akv speedup, busy thread": "", "cold start, GB/s": ""},
}


def publish(source: Path, docs: Path, pages: Iterable[Path]) -> None:
    for path in sorted(source.glob("*.json")):
        result = Result.model_validate_json(path.read_bytes())
        if result.quick:
            print(f"Skipping {path}: it is a --quick run")
        elif result.partial:
            print(f"Skipping {path}: to publish it, rerun without --systems, --sizes and --batches")
        else:
            result.save(docs / "benchmarks")
    for page in pages:
        page.write_text(render_page(page, docs))


def render_page(page: Path, docs: Path) -> str:
    render = _section if page.parent == docs else _readme_section
    return _SECTION.sub(lambda match: f"{match[1]}{render(match[2], docs)}\n{match[3]}", page.read_text())


def _load(name: str, docs: Path) -> Result | None:
    path = docs / "benchmarks" / f"{name}.json"
    return Result.model_validate_json(path.read_bytes()) if path.exists() else None


def _readme_section(name: str, docs: Path) -> str:
    """Render the short form of the failure comparison, which is the README's only table."""
    result = _load(name, docs)
    require(name == "failures", f"the README cannot show the benchmark {name!r}")
    return f"\n{report.short_summary(result)}\n" if result else _section(name, docs)


def _section(name: str, docs: Path) -> str:
    result = _load(name, docs)
    if result is None:
        return f"No published result. Run `make bench WHAT={name}`."
    body = report.details(result) if name == "failures" else result.markdown()
    if name in _PLOTTED:
        tables = (result.table(unit, pattern) for unit, pattern in _PLOTTED[name].items())
        body = "\n\n".join([*tables, f"![Throughput by block size](plots/{name}.svg)"])
    if name == "eviction":
        body += "\n\n![Hit ratio by capacity](plots/eviction.svg)"
    if name == "drive" and striping.RATE in result.samples:
        tables = (result.table(unit) for unit in result.samples if unit != striping.RATE)
        body = "\n\n".join([*tables, "![Restore, store and restart by number of drives](plots/drive.svg)"])
    if name == "serving":
        body = f"![TTFT, throughput and hit ratio of a small model on CPU](plots/serving.svg)\n\n{body}"
    if name == "overload":
        body = overload_report.table(result, targets=False)
    if name == "agents":
        body = agents_report.tables(result)
    caption = "{started:.10}, {cores} cores of {cpu}, default TCP congestion control {tcp_congestion_control}"
    return f"\n{body}\n\n[Raw data](benchmarks/{name}.json): {caption.format(**result.machine)}."


def main() -> None:
    from bench import plot  # noqa: PLC0415 - matplotlib is optional

    docs = REPO_ROOT / "docs"
    publish(REPO_ROOT / "build/bench", docs, [REPO_ROOT / page for page in PAGES])
    for name in _PLOTTED:
        if result := _load(name, docs):
            plot.draw(result, docs / "plots" / f"{name}.svg")
    if result := _load("eviction", docs):
        plot.draw_hit_ratios(result, docs / "plots/eviction.svg")
    if (result := _load("drive", docs)) and striping.RATE in result.samples:
        plot.draw_striping(result, docs / "plots/drive.svg")
        if agents := _load("agents", docs):
            plot.draw_overview(agents, result, docs / "plots/overview.svg")
    if result := _load("serving", docs):
        plot.draw_serving(result, docs / "plots/serving.svg")
    print("The text around the tables is not generated. Check it against `git diff README.md docs/*.md`.")


if __name__ == "__main__":
    main()
