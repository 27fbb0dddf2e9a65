"""Copy results from build/bench to docs/benchmarks, and regenerate docs/performance.md and its plots.

The page marks each generated section with `<!-- benchmark NAME -->` and `<!-- end -->`.
"""

from __future__ import annotations

import re
from pathlib import Path

from bench.results import REPO_ROOT, Result

_SECTION = re.compile(r"(<!-- benchmark ([\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)
# These benchmarks get a plot of all cases and only some tables: by unit, a pattern that selects the rows.
_PLOTTED = {
    "transfer": {"GB/s": " 2 MiB x32"},
    "peers": {"akv speedup": "", "akv speedup, busy thread": "", "cold start, GB/s": ""},
}


def publish(source: Path, docs: Path) -> None:
    for path in sorted(source.glob("*.json")):
        result = Result.model_validate_json(path.read_bytes())
        if result.quick:
            print(f"Skipping {path}: it is a --quick run")
        else:
            result.save(docs / "benchmarks")
    page = docs / "performance.md"
    page.write_text(render_page(docs))


def render_page(docs: Path) -> str:
    page = (docs / "performance.md").read_text()
    return _SECTION.sub(lambda match: f"{match[1]}{_section(match[2], docs)}\n{match[3]}", page)


def _load(name: str, docs: Path) -> Result | None:
    path = docs / "benchmarks" / f"{name}.json"
    return Result.model_validate_json(path.read_bytes()) if path.exists() else None


def _section(name: str, docs: Path) -> str:
    result = _load(name, docs)
    if result is None:
        return f"No published result. Run `make bench WHAT={name}`."
    body = result.markdown()
    if name in _PLOTTED:
        tables = (result.table(unit, pattern) for unit, pattern in _PLOTTED[name].items())
        body = "\n\n".join([*tables, f"![Throughput by block size](plots/{name}.svg)"])
    if name == "eviction":
        body += "\n\n![Hit ratio by capacity](plots/eviction.svg)"
    if name == "serving":
        body = f"![TTFT, throughput and hit ratio of a small model on CPU](plots/serving.svg)\n\n{body}"
    caption = "{started:.10}, {cores} cores of {cpu}, TCP congestion control {tcp_congestion_control}"
    return f"\n{body}\n\n[Raw data](benchmarks/{name}.json): {caption.format(**result.machine)}."


def main() -> None:
    from bench.plot import draw, draw_hit_ratios, draw_serving  # noqa: PLC0415 - matplotlib is optional

    docs = REPO_ROOT / "docs"
    publish(REPO_ROOT / "build/bench", docs)
    for name in _PLOTTED:
        if result := _load(name, docs):
            draw(result, docs / "plots" / f"{name}.svg")
    if result := _load("eviction", docs):
        draw_hit_ratios(result, docs / "plots/eviction.svg")
    if result := _load("serving", docs):
        draw_serving(result, docs / "plots/serving.svg")


if __name__ == "__main__":
    main()
