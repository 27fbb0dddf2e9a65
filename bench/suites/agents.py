"""Coding agents on simulated GPUs and cards, with akv and with vLLM's own tiers."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from bench.agents.models import model_of
from bench.agents.runner import simulate_all
from bench.agents.setups import (
    AGENT_CASES,
    REQUESTS,
    SHARING_SYSTEMS,
    SLOW_NETWORK_CASES,
    SYSTEMS,
    Figures,
    Setup,
)
from bench.options import Options
from bench.results import REPO_ROOT, Result, require
from bench.vllm.emulated.client import Emulator, temporary_emulator

DEFAULT_SEEDS = 3

_MAX_JOBS = 8  # Each job uses about 2 GB of memory.
_QUICK_CASES = {
    name: replace(AGENT_CASES[name], users=24, seconds=40) for name in ("one-server", "mla", "hybrid")
}


def run(options: Options, result: Result) -> None:
    """Requests and latency of coding agents, on simulated GPUs and cards in virtual time.

    Each repeat uses a different seed. Only cases with `charge_cpu` depend on this machine's speed.
    """
    require(subprocess.call([REPO_ROOT / "tools/setup-engines"]) == 0, "could not install vLLM")
    with temporary_emulator() as emulator:
        measure(emulator, result, options.repeats, options.trace, quick=options.quick)


def measure(emulator: Emulator, result: Result, seeds: int, trace: Path | None, *, quick: bool) -> None:
    cases = _QUICK_CASES if quick else AGENT_CASES | SLOW_NETWORK_CASES
    result.conditions = {
        "trace": trace.name if trace else "generated",
        "seeds": seeds,
        "cases": {name: _describe(setup) for name, setup in cases.items() if name in AGENT_CASES},
    }
    runs = [
        (name, replace(setup, seed=seed, system=system, trace=trace))
        for seed in range(1, seeds + 1)
        for name, setup in cases.items()
        for system in (SYSTEMS if name in AGENT_CASES else SHARING_SYSTEMS)
    ]
    simplified = [setup.simplified() for _, setup in runs]
    distinct = [setup for index, setup in enumerate(simplified) if setup not in simplified[:index]]
    jobs = min(_MAX_JOBS, len(os.sched_getaffinity(0)))
    outcomes = simulate_all(emulator, distinct, jobs)
    known: list[Figures] = []
    started = time.monotonic()
    for number, (name, setup) in enumerate(runs, 1):
        index = distinct.index(setup.simplified())
        if index == len(known):
            known.append(next(outcomes))
        figures = known[index]
        title = SYSTEMS[setup.system]
        for unit, value in figures.items():
            result.add(name, title, unit, value)
        progress = f"{number} of {len(runs)} after {time.monotonic() - started:.0f} s"
        print(
            f"{progress}: {name}, seed {setup.seed}, {title}: {figures[REQUESTS]:.2f} {REQUESTS}", flush=True
        )


def _describe(setup: Setup) -> Mapping[str, object]:
    model = model_of(setup)
    return {
        "model": model.emulated.name,
        "engines x GPUs": f"{setup.engines} x {model.gpus}",
        "prefill, tokens/s": f"{model.emulated.tokens_per_second:,.0f}",
        "host memory per engine, GiB": round(setup.tier_gib),
        "drives x GB/s": f"{setup.drives} x {setup.gbps:g}",
        "link, Gbit/s": round(setup.link_gbits) if setup.engines > 1 else "",
        "sessions": setup.users,
        "routing": setup.routing,
        "tokens per block": model.emulated.layout.block_size,
        "seconds": round(setup.seconds),
    }
