"""Copy results from build/bench to docs/benchmarks, and regenerate the tables and the plot that show them.

The page marks each generated section with `<!-- benchmark NAME -->` and `<!-- end -->`.
"""

from __future__ import annotations

import re
from pathlib import Path

from bench.agents import report as agents_report
from bench.failures import report
from bench.gpu import comparison
from bench.restores import TTFT
from bench.results import REPO_ROOT, Result
from bench.suites import gpu, max_age, peers_disk, size

PAGE = REPO_ROOT / "docs/reference/benchmarks.md"
# These benchmarks help to profile a change, but inform no decision of a user.
UNPUBLISHED = ("lookup", "scheduler-cpu")

_SECTION = re.compile(r"(<!-- benchmark ([\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)
_RENDERERS = {
    "agents": agents_report.summary,
    "failures": report.tables,
    "max-age": max_age.table,
    "peers-disk": peers_disk.tables,
    "size": size.table,
}
# The tables that the manual shows of these benchmarks. The raw data has all of them.
_TABLES = {
    "encryption": ["dataplane CPU s/GB"],
    "gpu": [gpu.LIMITS, TTFT, comparison.DECODING, comparison.NEW_PROMPTS, comparison.CONVERSATIONS],
    "restore": ["GB/s", "CPU s/GB"],
    "serving": ["two replicas"],
    "shared-prefix": ["seconds"],
    "sharing": ["% hits", "bytes written per new byte", "% of reads from peers"],
    "tls": ["CPU s/GB"],
    "vllm-ttft": ["TTFT, ms", "decode, tokens/s", "warm TTFT of Llama-70B, emulated GPU, ms"],
}


def publish(source: Path, docs: Path, page: Path) -> None:
    for path in sorted(source.glob("*.json")):
        result = Result.model_validate_json(path.read_bytes())
        if result.suite in UNPUBLISHED:
            print(f"Skipping {path}: the manual does not show this benchmark")
        elif result.quick:
            print(f"Skipping {path}: it is a --quick run")
        elif result.partial:
            print(f"Skipping {path}: to publish it, rerun without --systems, --sizes and --batches")
        else:
            result.save(docs / "benchmarks")
    page.write_text(render_page(page, docs))


def render_page(page: Path, docs: Path) -> str:
    return _SECTION.sub(lambda match: f"{match[1]}{_section(match[2], docs)}\n{match[3]}", page.read_text())


def _load(name: str, docs: Path) -> Result | None:
    path = docs / "benchmarks" / f"{name}.json"
    return Result.model_validate_json(path.read_bytes()) if path.exists() else None


def _section(name: str, docs: Path) -> str:
    result = _load(name, docs)
    if result is None:
        return f"No published result. Run `make bench WHAT={name}`."
    if name in _TABLES:
        body = "\n\n".join(map(result.table, _TABLES[name]))
    else:
        body = _RENDERERS.get(name, Result.markdown)(result)
    caption = "{started:.10}, {cores} cores of {cpu}" + (", one {gpu}" if "gpu" in result.machine else "")
    return f"\n{body}\n\n[Raw data](../benchmarks/{name}.json): {caption.format(**result.machine)}."


def main() -> None:
    from bench import plot  # noqa: PLC0415 - matplotlib is optional

    docs = REPO_ROOT / "docs"
    publish(REPO_ROOT / "build/bench", docs, PAGE)
    if result := _load("size", docs):
        plot.draw_saved_prefill(result, docs / "images/saved-prefill.svg")
    print(
        "The text around the tables is not generated. Check it against `git diff README.md docs/reference`."
    )


if __name__ == "__main__":
    main()
