"""Command-line options shared by the benchmarks."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path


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
