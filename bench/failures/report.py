"""The names in a saved failure comparison, and its rendering as Markdown."""

from __future__ import annotations

import statistics
from collections.abc import Mapping

from bench.results import Result, markdown_table

WRONG = "wrong bytes"
STALL = "longest request, s"
DURING = "% hits during the fault"
AFTER = "% hits after recovery"
NEW = "% hits on the newest blocks"
MISSED = "blocks computed again"
DRAIN = "longest drain, s"

FLIPPED_BYTES = 10
FLIP = f"{FLIPPED_BYTES} stored bytes flipped"
HANG = "Storage node hangs"
KILL = "Storage node killed, restarted"
ROLL = "Each node drained, restarted"
FULL = "Storage full"
METADATA = "Metadata leader killed, restarted"

TITLES = {
    "akv": "akv",
    "vllm-fs": "vLLM filesystem tier",
    "mooncake": "Mooncake Store",
    "mooncake-replicated": "Mooncake, 2 replicas and checksums",
    "mooncake-ssd": "Mooncake, SSD offload",
}

_NOTICEABLE_SECONDS = 0.25
# A stall of this fraction of a fault's duration counts as lasting for the whole fault, because the first
# affected request may start shortly after the fault begins.
_WHOLE_FAULT = 0.9


def tables(result: Result) -> str:
    versions = ", ".join(f"{name} {version}" for name, version in result.conditions["versions"].items())
    footer = f"Runs per fault: {result.conditions['repeats']}. Versions: {versions}."
    return "\n\n".join([summary(result), result.table(MISSED), footer])


def summary(result: Result) -> str:
    """Render a Markdown table with a row per fault and a column per system."""
    cases = result.samples[WRONG]
    systems = list(dict.fromkeys(system for row in cases.values() for system in row))
    rows = []
    for fault in cases:
        seconds = result.conditions["fault_seconds"].get(fault)
        cells = (_cell(fault, seconds, _measurements(result, fault, system)) for system in systems)
        rows.append([f"{fault} ({seconds:g} s)" if seconds else fault, *cells])
    return markdown_table(["Fault", *systems], rows)


def _measurements(result: Result, fault: str, system: str) -> dict[str, float]:
    """Return each quantity's median over the runs, except for wrong bytes, where the maximum is returned."""
    return {
        unit: max(cases[fault][system]) if unit == WRONG else statistics.median(cases[fault][system])
        for unit, cases in result.samples.items()
        if system in cases.get(fault, {})
    }


def _cell(fault: str, seconds: float | None, values: Mapping[str, float]) -> str:
    if not values:
        return "not applicable"
    parts = []
    if values[WRONG]:
        parts.append(f"**{values[WRONG]:,.0f} wrong bytes**")
    elif fault == FLIP:
        parts.append("no wrong byte")
    if seconds and _WHOLE_FAULT * seconds <= values[STALL] <= seconds / _WHOLE_FAULT:
        parts.append(f"stalls until the fault ends ({values[STALL]:.0f} s)")
    elif values[STALL] >= _NOTICEABLE_SECONDS:
        parts.append(f"stalls {values[STALL]:.1f} s")
    if AFTER in values:
        parts.append(f"{values[DURING]:.0f} → {values[AFTER]:.0f} % hits")
    elif NEW in values:
        parts.append(f"{values[NEW]:.0f} % hits on new blocks, {values[DURING]:.0f} % on old")
    else:
        parts.append(f"{values[DURING]:.0f} % hits")
    return ", ".join(parts)
