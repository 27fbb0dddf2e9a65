"""Runs simulations, each in a process of its own that is forked from one import of vLLM."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import cast

from bench.agents.setups import Figures, Setup
from bench.results import REPO_ROOT
from bench.vllm.emulated.client import Emulator

LOG_DIR = REPO_ROOT / "build/bench/agents"


def simulate(emulator: Emulator, setup: Setup, log_dir: Path = LOG_DIR) -> Figures:
    """Run one simulation. The engines' log is kept only if the simulation fails.

    Raises:
        ValueError: vLLM, the connector or the scenario refuses the setup.
        TimeoutError: A request never completed.
    """
    log_dir.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="akv-") as directory:
        log_file = log_dir / f"{Path(directory).name}.log"
        figures = emulator.call("bench.agents.scenarios:run", (setup, Path(directory)), log_file)
    log_file.unlink()
    return cast(Figures, figures)


def simulate_all(emulator: Emulator, setups: Sequence[Setup], jobs: int) -> Iterator[Figures]:
    """Run `jobs` simulations at a time, and yield their figures in the order of `setups`."""
    pool = ThreadPoolExecutor(jobs)
    try:
        yield from pool.map(partial(simulate, emulator), setups)
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
