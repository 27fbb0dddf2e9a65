"""Renders the results as the table of the manual."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping

from akv_client.compat.releases import newest_release, release_numbers

from tests.support.model_table.architectures import Architecture
from tests.support.model_table.results import LayoutChecked, NotBuilt, Refused, Result
from tests.support.paths import REPO_ROOT

PAGE = REPO_ROOT / "docs/reference/models.md"
_MARKER = "<!-- `python -m tests.support.model_table` generates the rest of this page. -->\n"
_RELEASE = release_numbers(newest_release("vLLM"))[1]
_SUMMARY = """
Of the {total} architectures of vLLM 0.{release}, **{checked} are layout checked** in {runs} runs,
{refused} are refused, and {not_built} were not built.

| Models | Architecture | Result | Details |
| --- | --- | --- | --- |
"""


def render(results: Mapping[Architecture, Result]) -> str:
    """Return the text of `PAGE`."""
    introduction, _ = PAGE.read_text().split(_MARKER)
    architectures = sorted(results, key=lambda each: (each.models.lower(), each.name))
    rows = "".join(_row(each, results[each]) for each in architectures)
    return introduction + _MARKER + _summary(list(results.values())) + rows


def checked_architectures() -> list[str]:
    """Return the names of the architectures that the committed table calls layout checked."""
    return re.findall(r"`(\w+)` \| Layout checked \|", PAGE.read_text())


def _summary(results: list[Result]) -> str:
    counts = Counter(map(type, results))
    return _SUMMARY.format(
        total=len(results),
        release=_RELEASE,
        checked=counts[LayoutChecked],
        runs=len({result.run for result in results if isinstance(result, LayoutChecked)}),
        refused=counts[Refused],
        not_built=counts[NotBuilt],
    )


def _row(architecture: Architecture, result: Result) -> str:
    if isinstance(result, LayoutChecked):
        cells = ["Layout checked", _details(architecture, result)]
    elif isinstance(result, Refused):
        cells = [f"Refused by {result.by}", result.reason]
    else:
        cells = ["Not built", result.reason]
    return f"| {architecture.models} | `{architecture.name}` | {' | '.join(cells)} |\n"


def _details(architecture: Architecture, result: LayoutChecked) -> str:
    details = [f"KV: {', '.join(result.kinds)}"]
    if result.run != architecture.name:
        details.append(f"Shares the run of `{result.run}`")
    if architecture.inside:
        details.append(f"Built as a part of `{architecture.inside}`")
    if architecture.like:
        details.append(f"Defaults of `{architecture.like}`")
    if len(architecture.ranks) == 1:
        details.append("One GPU only")
    details += [f"With `{_flag(name, value)}`" for name, value in architecture.flags.items()]
    return ". ".join(details)


def _flag(name: str, value: object) -> str:
    flag = f"--{name.replace('_', '-')}"
    return flag if value is True else f"{flag} {value}"
