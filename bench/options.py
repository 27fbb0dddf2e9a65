"""Command-line options shared by the benchmarks."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from bench.results import require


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
    against: list[Path]

    def select_systems(self, known: Collection[str]) -> list[str]:
        """Return the systems to measure. Raises BenchmarkError if `--systems` names an unknown one."""
        names = self.systems or list(known)
        require(set(names) <= set(known), f"unknown system in {names}; choose from {', '.join(known)}")
        return names
