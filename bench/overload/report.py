"""Judges the overload benchmark's samples against its targets, and renders them as Markdown."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from bench.overload.cases import AKV, AT_LEAST, AT_MOST, NO_CACHE, UNIT
from bench.overload.sweep import BURST, MEDIAN, P99, RECOVERY, RUN, TRAFFIC
from bench.results import Result, markdown_table

_MAX_TTFT_PERCENT = 110
_MIN_USEFUL_PERCENT = 85
_MAX_RECOVERY_SECONDS = 10


def curve(result: Result, unit: str, model: str, column: str) -> dict[float, float]:
    """Return a model's values by rising load."""
    points = {}
    for case, row in result.samples[unit].items():
        name, load = case.split(", ")
        if name == model and load != BURST:
            points[float(load)] = row[column][0]
    return dict(sorted(points.items()))


def verdicts(result: Result) -> Iterator[tuple[str, dict[str, float]]]:
    """Yield the quantities by which the sweeps are judged, with their columns."""
    for model in result.conditions:
        for unit in (MEDIAN, P99):
            rows = [row for case, row in result.samples[unit].items() if case.startswith(f"{model},")]
            worst = max(100 * row[AKV][0] / row[NO_CACHE][0] for row in rows)
            name = f"{model}: {unit.removesuffix(', s')} in the worst run, % of no cache"
            yield name, {AKV: worst, AT_MOST: _MAX_TTFT_PERCENT}
        if useful := list(curve(result, TRAFFIC, model, "useful").values()):
            peak = max(useful)
            kept = 100 * min(useful[useful.index(peak) :]) / peak if peak else 0
            yield (
                f"{model}: useful bytes beyond their peak, % of it",
                {AKV: kept, AT_LEAST: _MIN_USEFUL_PERCENT},
            )
            links = result.conditions[model]["cards"] * result.conditions[model]["link, GB/s"]
            yield f"{model}: that peak, % of the links", {AKV: 100 * peak / links}
        if recovery := result.samples.get(RECOVERY, {}).get(model):
            yield f"{model}: {RECOVERY}", _first(recovery) | {AT_MOST: _MAX_RECOVERY_SECONDS}


def summary(result: Result, *, targets: bool = True) -> str:
    """Render the assumed rates, the sweeps' quantities and the cases. The manual leaves out the `targets`."""
    parts = []
    if result.conditions:
        header = ["assumed, on emulated GPUs", *next(iter(result.conditions.values()))]
        rows = (
            [model, *(f"{value:,}" for value in row.values())] for model, row in result.conditions.items()
        )
        parts += [markdown_table(header, rows), _table("conversations", dict(verdicts(result)), targets)]
    if cases := result.samples.get(UNIT):
        parts.append(_table(UNIT, {name: _first(row) for name, row in cases.items()}, targets))
    return "\n\n".join(parts)


def tables(result: Result) -> str:
    """Render every run of the sweeps, and the summary."""
    runs = [result.table(unit) for unit in (MEDIAN, P99, TRAFFIC, RUN) if unit in result.samples]
    return "\n\n".join([*runs, summary(result)])


def _first(row: Mapping[str, list[float]]) -> dict[str, float]:
    return {column: values[0] for column, values in row.items()}


def _table(title: str, rows: Mapping[str, Mapping[str, float]], targets: bool) -> str:
    header = [title, AKV, NO_CACHE]
    cells = [[name, format_number(row[AKV]), format_number(row.get(NO_CACHE))] for name, row in rows.items()]
    if targets:
        header.append("target")
        for line, row in zip(cells, rows.values(), strict=True):
            line.append(_target(row))
    return markdown_table(header, cells)


def _target(row: Mapping[str, float]) -> str:
    for bound in (AT_MOST, AT_LEAST):
        if bound in row:
            is_met = row[AKV] <= row[bound] if bound == AT_MOST else row[AKV] >= row[bound]
            return f"{bound} {row[bound]:g}: {'met' if is_met else '**missed**'}"
    return ""


def format_number(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
