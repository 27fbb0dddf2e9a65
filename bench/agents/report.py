"""Renders the agents benchmark as Markdown. A sample is one seed, and every figure is the mean of those."""

from __future__ import annotations

from statistics import fmean

from bench.agents.setups import AKV, ALWAYS_LOAD, LATENCY, NO_CACHE, REQUESTS, SYSTEMS
from bench.results import Result, format_number, markdown_table

_MIN_REQUESTS_RATIO = 0.95
_MAX_LATENCY_RATIO = 1.1


def tables(result: Result) -> str:
    """Render the requests and the latency, the targets, the other quantities, and the cases' conditions."""
    others = [_means(result, unit) for unit in result.samples if unit not in (REQUESTS, LATENCY)]
    leading = [_means(result, REQUESTS), _means(result, LATENCY), _targets(result)]
    return "\n\n".join([*leading, *others, _conditions(result)])


def _means(result: Result, unit: str) -> str:
    rows = (
        [case, *(format_number(fmean(row[title])) for title in SYSTEMS.values())]
        for case, row in result.samples[unit].items()
    )
    return markdown_table([f"simulated {unit}", *SYSTEMS.values()], rows)


def _targets(result: Result) -> str:
    header = [
        "akv's targets (range of the seeds)",
        f"requests / always_load, at least {_MIN_REQUESTS_RATIO}",
        f"latency / no cache, at most {_MAX_LATENCY_RATIO}",
    ]
    rows = []
    for case in result.samples[REQUESTS]:
        requests, requests_text = _ratio(result.samples[REQUESTS][case], ALWAYS_LOAD)
        latency, latency_text = _ratio(result.samples[LATENCY][case], NO_CACHE)
        rows.append(
            [
                case,
                _verdict(requests_text, is_met=requests >= _MIN_REQUESTS_RATIO),
                _verdict(latency_text, is_met=latency <= _MAX_LATENCY_RATIO),
            ]
        )
    return markdown_table(header, rows)


def _ratio(row: dict[str, list[float]], baseline: str) -> tuple[float, str]:
    """Return akv's mean relative to another system's, and a description with the range of the seeds."""
    own = row[SYSTEMS[AKV]]
    other = row[SYSTEMS[baseline]]
    by_seed = [value / base for value, base in zip(own, other, strict=True)]
    ratio = fmean(own) / fmean(other)
    return ratio, f"{ratio:.2f} ({min(by_seed):.2f} to {max(by_seed):.2f})"


def _verdict(text: str, *, is_met: bool) -> str:
    return text if is_met else f"{text}: **missed**"


def _conditions(result: Result) -> str:
    cases = result.conditions["cases"]
    rows = ([case, *map(str, row.values())] for case, row in cases.items())
    table = markdown_table(["assumed", *next(iter(cases.values()))], rows)
    return f"{table}\n\n" + "Trace: {trace}. Seeds: {seeds}.".format(**result.conditions)
