"""Command-line options shared by the benchmarks."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from akv.cli.replay.synthetic import load_workload
from akv.cli.replay.workload import Workload

_CONVERSATION_TRACE_REQUESTS = 12_031


@dataclass(frozen=True)
class Options:
    """See `python -m bench --help`. None selects the benchmark's default."""

    repeats: int
    quick: bool
    sizes: list[int] | None
    batches: list[int] | None
    systems: list[str] | None
    trace: Path | None
    peers_dir: Path

    def load_workload(self) -> tuple[str, Workload]:
        """Return the name of the selected trace and its requests."""
        name = self.trace.name if self.trace else "synthetic"
        return name, load_workload(self.trace, 200 if self.quick else _CONVERSATION_TRACE_REQUESTS)
