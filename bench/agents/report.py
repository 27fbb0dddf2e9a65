"""Renders the agents benchmark as Markdown. Each seed gives one sample, and tables show the samples' mean."""

from __future__ import annotations

import math
from collections.abc import Iterable
from statistics import fmean
from typing import NamedTuple

from bench.agents import setups
from bench.agents.setups import SYSTEMS
from bench.results import Result, format_number, markdown_table

_MIN_REQUESTS_RATIO = 0.95
_MAX_LATENCY_RATIO = 1.1
# The quantities that get an additional table.
_DETAILS = (
    setups.TTFT_P50,
    setups.TTFT_P99,
    setups.COMPUTED,
    setups.NETWORK,
    setups.WRITTEN,
    setups.GPU_WAIT,
)


class _Ratio(NamedTuple):
    """The ratio of akv's mean to another system's. `text` also shows the range over the seeds."""

    value: float
    text: str


def tables(result: Result) -> str:
    """Render the requests, akv's gains and targets, some other quantities, and the cases' conditions."""
    leading = [_means(result, setups.REQUESTS), _gains(result), _targets(result)]
    details = [_means(result, unit) for unit in _DETAILS if unit in result.samples]
    return "\n\n".join([*leading, *details, _conditions(result)])


def summary(result: Result) -> str:
    """Render the manual's tables: the requests, the tail latency and the cases' conditions."""
    systems = [system for system in SYSTEMS if system != setups.ALWAYS_LOAD]
    means = (_means(result, unit, systems) for unit in (setups.REQUESTS, setups.TTFT_P99))
    return "\n\n".join([*means, _conditions(result)])


def _means(result: Result, unit: str, systems: Iterable[str] = SYSTEMS) -> str:
    measured = {title for row in result.samples[unit].values() for title in row}
    titles = [SYSTEMS[system] for system in systems if SYSTEMS[system] in measured]
    rows = (
        [case, *(format_number(fmean(row[title])) if title in row else "" for title in titles)]
        for case, row in result.samples[unit].items()
    )
    return markdown_table([f"simulated {unit}", *titles], rows)


def _gains(result: Result) -> str:
    columns = {
        "requests / CPU tier": (setups.REQUESTS, setups.CPU_TIER),
        "requests / filesystem tier": (setups.REQUESTS, setups.FILESYSTEM_TIER),
        "requests / disk backend": (setups.REQUESTS, setups.DISK_BACKEND),
        "requests / GPU-direct files": (setups.REQUESTS, setups.DIRECT_FILES),
        "requests / shared file system": (setups.REQUESTS, setups.SHARED_FILESYSTEM),
        "requests / not shared": (setups.REQUESTS, setups.AKV_UNSHARED),
        "TTFT p99 / filesystem tier": (setups.TTFT_P99, setups.FILESYSTEM_TIER),
    }
    rows = (
        [case, *(_ratio(result, case, unit, baseline).text for unit, baseline in columns.values())]
        for case in result.samples[setups.REQUESTS]
    )
    return markdown_table(["akv's ratios (range of the seeds)", *columns], rows)


def _targets(result: Result) -> str:
    header = [
        "akv's targets (range of the seeds)",
        f"requests / always_load, at least {_MIN_REQUESTS_RATIO}",
        f"latency / no cache, at most {_MAX_LATENCY_RATIO}",
    ]
    rows = []
    for case in result.conditions["cases"]:
        requests = _ratio(result, case, setups.REQUESTS, setups.ALWAYS_LOAD)
        latency = _ratio(result, case, setups.LATENCY, setups.NO_CACHE)
        rows.append(
            [
                case,
                _verdict(requests.text, is_met=requests.value >= _MIN_REQUESTS_RATIO),
                _verdict(latency.text, is_met=latency.value <= _MAX_LATENCY_RATIO),
            ]
        )
    return markdown_table(header, rows)


def _ratio(result: Result, case: str, unit: str, baseline: str) -> _Ratio:
    row = result.samples[unit][case]
    if SYSTEMS[baseline] not in row:
        return _Ratio(math.nan, "")
    own = row[SYSTEMS[setups.AKV]]
    other = row[SYSTEMS[baseline]]
    by_seed = [value / base for value, base in zip(own, other, strict=True)]
    ratio = fmean(own) / fmean(other)
    return _Ratio(ratio, f"{ratio:.2f} ({min(by_seed):.2f} to {max(by_seed):.2f})")


def _verdict(text: str, *, is_met: bool) -> str:
    return text if is_met else f"{text}: **missed**"


def _conditions(result: Result) -> str:
    cases = result.conditions["cases"]
    rows = ([case, *map(str, row.values())] for case, row in cases.items())
    table = markdown_table(["assumed", *next(iter(cases.values()))], rows)
    return f"{table}\n\n" + "Trace: {trace}. Seeds: {seeds}.".format(**result.conditions)
