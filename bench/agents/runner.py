"""Runs simulations, each in a process of its own that is forked from one import of vLLM."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple, cast

from bench.agents.setups import REQUESTS, Figures, Setup
from bench.results import REPO_ROOT, Result
from bench.vllm.emulated.client import Emulator

LOG_DIR = REPO_ROOT / "build/bench/agents"

_MAX_JOBS = 8  # Each job uses about 2 GB of memory.


class Run(NamedTuple):
    """A simulation, and the row and column of a benchmark's tables that show its figures."""

    row: str
    column: str
    setup: Setup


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


def record(emulator: Emulator, runs: Sequence[Run], result: Result) -> None:
    """Simulate the runs on all cores, print the progress, and add each run's figures to `result`."""
    simplified = [run.setup.simplified() for run in runs]
    distinct = [setup for index, setup in enumerate(simplified) if setup not in simplified[:index]]
    jobs = min(_MAX_JOBS, len(os.sched_getaffinity(0)))
    outcomes = simulate_all(emulator, distinct, jobs)
    known: list[Figures] = []
    started = time.monotonic()
    for number, (row, column, setup) in enumerate(runs, 1):
        index = distinct.index(setup.simplified())
        if index == len(known):
            known.append(next(outcomes))
        figures = known[index]
        for unit, value in figures.items():
            result.add(row, column, unit, value)
        progress = f"{number} of {len(runs)} after {time.monotonic() - started:.0f} s"
        outcome = f"{figures[REQUESTS]:.2f} {REQUESTS}"
        print(f"{progress}: {row}, seed {setup.seed}, {column}: {outcome}", flush=True)
