"""Coding agents on simulated GPUs and cards, with akv and with vLLM's own caches."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from bench.agents.models import model_of
from bench.agents.runner import Run, record
from bench.agents.setups import AGENT_CASES, DISK_CACHES, SHARING_SYSTEMS, SLOW_NETWORK_CASES, SYSTEMS, Setup
from bench.options import Options
from bench.results import REPO_ROOT, Result, require
from bench.vllm.emulated.client import Emulator, temporary_emulator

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
        Run(name, SYSTEMS[system], replace(setup, seed=seed, system=system, trace=trace))
        for seed in range(1, seeds + 1)
        for name, setup in cases.items()
        for system in _systems(name, setup)
    ]
    record(emulator, runs, result)


def _systems(case: str, setup: Setup) -> Sequence[str]:
    if case in SLOW_NETWORK_CASES:
        return SHARING_SYSTEMS
    return [system for system in SYSTEMS if setup.model == "dense" or system not in DISK_CACHES]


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
