"""Compares the overload benchmark's samples with its targets, and renders them as Markdown."""

from __future__ import annotations

from collections.abc import Mapping

from bench.overload.cases import AKV, AT_LEAST, AT_MOST, NO_CACHE, SIMULATED, UNIT
from bench.results import Result, format_number, markdown_table

_COLUMNS = (AKV, SIMULATED, NO_CACHE)


def table(result: Result) -> str:
    """Render the cases with their targets."""
    rows = []
    for name, samples in result.samples[UNIT].items():
        row = {column: values[0] for column, values in samples.items()}
        cells = [name, *(format_number(row[column]) if column in row else "" for column in _COLUMNS)]
        rows.append([*cells, _target(row)])
    return markdown_table([UNIT, *_COLUMNS, "target"], rows)


def _target(row: Mapping[str, float]) -> str:
    for bound in (AT_MOST, AT_LEAST):
        if bound in row:
            is_met = row[AKV] <= row[bound] if bound == AT_MOST else row[AKV] >= row[bound]
            return f"{bound} {row[bound]:g}: {'met' if is_met else '**missed**'}"
    return ""
