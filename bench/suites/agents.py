"""Coding agents on simulated GPUs and cards, with akv and with vLLM's own caches."""

from __future__ import annotations

import math
import subprocess
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from bench.agents.models import model_of
from bench.agents.runner import Run, record
from bench.agents.setups import (
    AGENT_CASES,
    AKV,
    CPU_TIER,
    DIRECT_FILES,
    DISK_BACKEND,
    FILESYSTEM_TIER,
    IDEAL,
    NO_CACHE,
    SHARED_FILESYSTEM,
    SYSTEMS,
    Setup,
)
from bench.options import Options
from bench.results import REPO_ROOT, Result, require
from bench.vllm.emulated.client import Emulator, temporary_emulator

_QUICK_CASES = {name: replace(AGENT_CASES[name], users=24, seconds=40) for name in ("one-server", "hybrid")}
# To save CPU time, a case omits rivals that are far behind the best one.
_BASELINES = {
    "one-server": (NO_CACHE, CPU_TIER, FILESYSTEM_TIER, DISK_BACKEND, DIRECT_FILES),
    "70b-1d": (NO_CACHE, CPU_TIER, FILESYSTEM_TIER, DISK_BACKEND, DIRECT_FILES),
    "70b-512": (NO_CACHE, CPU_TIER, FILESYSTEM_TIER, DISK_BACKEND),
    "70b-256": (NO_CACHE, CPU_TIER, FILESYSTEM_TIER, DISK_BACKEND),
    "70b-net": (NO_CACHE, CPU_TIER),
    "70b-boot": (NO_CACHE, CPU_TIER),
    "llm-d": (FILESYSTEM_TIER, SHARED_FILESYSTEM),
    "round-robin": (FILESYSTEM_TIER, SHARED_FILESYSTEM),
    "small-pool": (FILESYSTEM_TIER, SHARED_FILESYSTEM),
    "slow-cards": (NO_CACHE, CPU_TIER, FILESYSTEM_TIER),
}
_DEFAULT_BASELINES = (CPU_TIER, FILESYSTEM_TIER)


def run(options: Options, result: Result) -> None:
    """Requests and latency of coding agents, on simulated GPUs and cards in virtual time.

    Each repeat uses a different seed. The results do not depend on this machine's speed.
    """
    require(subprocess.call([REPO_ROOT / "tools/setup-engines"]) == 0, "could not install vLLM")
    with temporary_emulator() as emulator:
        measure(emulator, result, options.repeats, options.trace, quick=options.quick)


def measure(emulator: Emulator, result: Result, seeds: int, trace: Path | None, *, quick: bool) -> None:
    cases = _QUICK_CASES if quick else AGENT_CASES
    result.conditions = {
        "trace": trace.name if trace else "generated",
        "seeds": seeds,
        "cases": {name: _describe(setup) for name, setup in cases.items()},
    }
    runs = [
        Run(name, SYSTEMS[system], replace(setup, seed=seed, system=system, trace=trace))
        for seed in range(1, seeds + 1)
        for name, setup in cases.items()
        for system in (*_BASELINES.get(name, _DEFAULT_BASELINES), AKV, IDEAL)
    ]
    record(emulator, runs, result)


def _describe(setup: Setup) -> Mapping[str, object]:
    """Return a case's assumptions. The hardware is that of each server."""
    model = model_of(setup)
    return {
        "model": model.emulated.name,
        "servers": f"{setup.engines}, {setup.routing}" if setup.engines > 1 else 1,
        "GPUs": model.gpus,
        "prefill, tokens/s": f"{model.emulated.tokens_per_second:,.0f}",
        "memory, GiB": round(setup.tier_gib),
        "drives x GB/s": f"{setup.drives // setup.engines} x {setup.gbps:g}",
        "card, GiB": round(setup.card_gib) if setup.card_gib < math.inf else "",
        "cores": round(setup.cores),
        "sessions": setup.users,
        "tokens per block": model.emulated.layout.block_size,
        "seconds": round(setup.seconds),
    }
