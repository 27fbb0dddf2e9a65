"""Command-line options shared by the benchmarks."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from controlplane.replay.synthetic import load_prompts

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
    spdk: Path | None

    def load_trace(self) -> tuple[str, list[list[bytes]]]:
        """Return the name of the selected trace and its prompts."""
        prompts = load_prompts(self.trace, 200 if self.quick else _CONVERSATION_TRACE_REQUESTS)
        return self.trace.name if self.trace else "synthetic", prompts
