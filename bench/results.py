"""The JSON format of benchmark results, and its rendering as Markdown tables."""

from __future__ import annotations

import functools
import os
import platform
import re
import shutil
import statistics
import subprocess
from collections.abc import Iterable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import psutil
from pydantic import BaseModel, Field

REPO_ROOT = Path(__file__).resolve().parent.parent


class BenchmarkError(Exception):
    """A benchmark could not run, or the system under test returned an incorrect result."""


def require(condition: bool, failure: str) -> None:
    if not condition:
        raise BenchmarkError(failure)


def _commit() -> str:
    if shutil.which("git") is None:
        return "unknown"
    command = ["git", "describe", "--always", "--dirty"]
    return subprocess.run(command, cwd=REPO_ROOT, capture_output=True, text=True, check=False).stdout.strip()


def describe_machine() -> dict[str, Any]:
    cpu = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return {
        "cpu": cpu[1] if cpu else platform.machine(),
        "cores": os.cpu_count(),
        "memory_gib": round(psutil.virtual_memory().total / 2**30, 1),
        "kernel": platform.release(),
        "tcp_congestion_control": Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip(),
        "python": platform.python_version(),
        "commit": _commit(),
        "started": datetime.now(UTC).isoformat(timespec="seconds"),
        "load_average": round(os.getloadavg()[0], 2),
    }


class Result(BaseModel):
    """One run of a benchmark. `samples[unit][case][system]` has one value per repeat.

    A `partial` run measured only the systems, sizes or batches that its options selected. The tables of a
    run that `shows_ranges` have each median's lowest and highest sample.
    """

    suite: str
    quick: bool = False
    partial: bool = False
    shows_ranges: bool = False
    machine: dict[str, Any] = Field(default_factory=describe_machine)
    conditions: dict[str, Any] = {}
    samples: dict[str, dict[str, dict[str, list[float]]]] = {}

    def add(self, case: str, system: str, unit: str, value: float) -> None:
        self.samples.setdefault(unit, {}).setdefault(case, {}).setdefault(system, []).append(
            float(f"{value:.6g}")
        )

    def add_ratios(self, unit: str, system: str, baseline: str) -> None:
        """Add a column of the ratios between two systems' samples of each repeat, in the rows with both."""
        for case, row in self.samples[unit].items():
            if system not in row or baseline not in row:
                continue
            for value, base in zip(row[system], row[baseline], strict=True):
                self.add(case, f"{system} / {baseline}", unit, value / base)

    def save(self, directory: Path) -> Path:
        directory.mkdir(parents=True, exist_ok=True)
        path = directory / f"{self.suite}.json"
        path.write_text(self.model_dump_json(indent=1) + "\n")
        return path

    def markdown(self) -> str:
        return "\n\n".join(self.table(unit) for unit in self.samples)

    def table(self, unit: str) -> str:
        """Render the medians, with one row per case and one column per system."""
        cases = self.samples[unit]
        systems = list(dict.fromkeys(system for row in cases.values() for system in row))
        rows = ([case, *(self._cell(row.get(system)) for system in systems)] for case, row in cases.items())
        return markdown_table([unit, *systems], rows)

    def _cell(self, values: list[float] | None) -> str:
        if not values:
            return ""
        median, lowest, highest = map(format_sample, (statistics.median(values), min(values), max(values)))
        return f"{median} ({lowest} to {highest})" if self.shows_ranges and lowest != highest else median


@functools.cache
def published_median(suite: str, unit: str, case: str, system: str) -> float:
    """Return a figure of a result in docs/benchmarks."""
    result = Result.model_validate_json((REPO_ROOT / f"docs/benchmarks/{suite}.json").read_bytes())
    return statistics.median(result.samples[unit][case][system])


def markdown_table(header: list[str], rows: Iterable[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (header, ["---"] * len(header), *rows))


def format_number(value: float) -> str:
    """Format a value with three significant digits, or as a whole number if it is at least 100."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def format_sample(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.2f}"
