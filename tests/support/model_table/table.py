"""Renders the results as the table of the manual, and as the client's list of proven architectures."""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

from akv_client.compat.releases import newest_release, release_numbers

from tests.support.model_table.architectures import Architecture
from tests.support.model_table.results import NotBuilt, Proven, Refused, Result
from tests.support.paths import REPO_ROOT

PAGE = REPO_ROOT / "docs/models.md"
MODULE = REPO_ROOT / "integration/akv_client/vllm/proven_architectures.py"
_MARKER = "<!-- `python -m tests.support.model_table` generates the rest of this page. -->\n"
_RELEASE = release_numbers(newest_release("vLLM"))[1]
_SUMMARY = """
Of the {total} architectures of vLLM 0.{release}, **{proven} are proven** in {runs} runs,
{refused} are refused, and {not_built} were not built.

| Models | Architecture | Result | Details |
| --- | --- | --- | --- |
"""
_MODULE = '''"""The architectures that docs/models.md lists as proven.

`python -m tests.support.model_table` generates this module.
"""

RELEASE = {release}
"""The minor version of vLLM with which they were proven."""
_NAMES = """
{names}
"""
ARCHITECTURES = frozenset(_NAMES.split())
'''


def render(results: Mapping[Architecture, Result]) -> dict[Path, str]:
    """Return the text of each generated file."""
    introduction, _ = PAGE.read_text().split(_MARKER)
    architectures = sorted(results, key=lambda each: (each.models.lower(), each.name))
    rows = "".join(_row(each, results[each]) for each in architectures)
    proven = sorted(each.name for each, result in results.items() if isinstance(result, Proven))
    return {
        PAGE: introduction + _MARKER + _summary(list(results.values())) + rows,
        MODULE: _MODULE.format(release=_RELEASE, names=textwrap.fill(" ".join(proven), width=110)),
    }


def _summary(results: list[Result]) -> str:
    counts = Counter(map(type, results))
    return _SUMMARY.format(
        total=len(results),
        release=_RELEASE,
        proven=counts[Proven],
        runs=len({result.run for result in results if isinstance(result, Proven)}),
        refused=counts[Refused],
        not_built=counts[NotBuilt],
    )


def _row(architecture: Architecture, result: Result) -> str:
    if isinstance(result, Proven):
        cells = ["Proven", _details(architecture, result)]
    elif isinstance(result, Refused):
        cells = [f"Refused by {result.by}", result.reason]
    else:
        cells = ["Not built", result.reason]
    return f"| {architecture.models} | `{architecture.name}` | {' | '.join(cells)} |\n"


def _details(architecture: Architecture, result: Proven) -> str:
    details = [f"KV: {', '.join(result.kinds)}"]
    if result.run != architecture.name:
        details.append(f"Shares the run of `{result.run}`")
    if architecture.like:
        details.append(f"Defaults of `{architecture.like}`")
    if len(architecture.ranks) == 1:
        details.append("One GPU only")
    details += [f"With `{_flag(name, value)}`" for name, value in architecture.flags.items()]
    return ". ".join(details)


def _flag(name: str, value: object) -> str:
    flag = f"--{name.replace('_', '-')}"
    return flag if value is True else f"{flag} {value}"
