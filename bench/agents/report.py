"""Renders the agents benchmark as Markdown. Each seed gives one sample, and tables show the samples' mean."""

from __future__ import annotations

from statistics import fmean

from bench.agents import setups
from bench.agents.setups import SYSTEMS
from bench.results import Result, format_number, markdown_table

# The least ratio of akv's requests to those of the best rival.
_DEFAULT_TARGET = 0.97
_TARGETS = {"70b-net": 0.9, "70b-512": 1.15, "70b-256": 2}
# The quantities that get a table in addition to those of the manual.
_DETAILS = (setups.COMPUTED, setups.READ, setups.WRITTEN)


def tables(result: Result) -> str:
    """Render the manual's tables, and some other quantities."""
    return "\n\n".join([summary(result), *(_means(result, unit) for unit in _DETAILS)])


def summary(result: Result) -> str:
    """Render the manual's tables: the requests, akv's targets, the TTFT and the cases' conditions."""
    waits = [_means(result, unit) for unit in (setups.TTFT_P50, setups.TTFT_P99)]
    return "\n\n".join([_means(result, setups.REQUESTS), _targets(result), *waits, _conditions(result)])


def _means(result: Result, unit: str) -> str:
    measured = {title for row in result.samples[unit].values() for title in row}
    titles = [title for title in SYSTEMS.values() if title in measured]
    rows = (
        [case, *(format_number(fmean(row[title])) if title in row else "" for title in titles)]
        for case, row in result.samples[unit].items()
    )
    return markdown_table([f"simulated {unit}", *titles], rows)


def _targets(result: Result) -> str:
    header = [
        "ratios of requests",
        "best rival",
        "akv / rival (range of the seeds)",
        "target",
        "ideal / rival",
    ]
    rows = []
    for case, row in result.samples[setups.REQUESTS].items():
        means = {system: fmean(row[title]) for system, title in SYSTEMS.items() if title in row}
        rival = max((system for system in setups.RIVALS if system in means), key=means.__getitem__)
        ratio = means[setups.AKV] / means[rival]
        pairs = zip(row[SYSTEMS[setups.AKV]], row[SYSTEMS[rival]], strict=True)
        by_seed = [own / other for own, other in pairs]
        target = _TARGETS.get(case, _DEFAULT_TARGET)
        rows.append(
            [
                case,
                SYSTEMS[rival],
                f"{ratio:.2f} ({min(by_seed):.2f} to {max(by_seed):.2f})",
                f"{target:.2f}" if ratio >= target else f"{target:.2f}: **missed**",
                f"{means[setups.IDEAL] / means[rival]:.2f}",
            ]
        )
    return markdown_table(header, rows)


def _conditions(result: Result) -> str:
    cases = result.conditions["cases"]
    rows = ([case, *map(str, row.values())] for case, row in cases.items())
    table = markdown_table(["assumed", *next(iter(cases.values()))], rows)
    return f"{table}\n\n" + "Trace: {trace}. Seeds: {seeds}.".format(**result.conditions)
