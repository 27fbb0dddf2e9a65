"""Simulate single cases of the agents benchmark, with parameters from the command line. Nothing is saved.

Runs with the same parameters give the same results, unless the scheduler's real CPU time is charged to the
virtual clock. The fields of `Setup` explain the options.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from dataclasses import replace
from pathlib import Path

from akv.cli.local import LocalClusterError
from bench.agents.models import SIMULATED_MODELS
from bench.agents.runner import simulate_all
from bench.agents.setups import (
    AGENT_CASES,
    AKV,
    ALWAYS_LOAD,
    ENGINE_CASES,
    FURTHER_CASES,
    NO_CACHE,
    ROUTINGS,
    SYSTEMS,
)
from bench.results import format_number
from bench.vllm.emulated.client import temporary_emulator
from controlplane.base.programs import ProgramNotFoundError

_CASES = AGENT_CASES | FURTHER_CASES | ENGINE_CASES
_GROUPS = {"all-agents": list(AGENT_CASES), "all-engine": list(ENGINE_CASES)}


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("python -m bench.agents", description=__doc__)
    add = parser.add_argument
    add("cases", nargs="+", choices=[*_CASES, *_GROUPS], metavar="CASE", help="%(choices)s")
    add("--systems", nargs="+", choices=SYSTEMS, default=[NO_CACHE, AKV, ALWAYS_LOAD])
    add("--seeds", nargs="+", type=int, default=[1])
    add("--jobs", type=int, default=1, help="simulations at a time")
    add("--model", choices=SIMULATED_MODELS)
    add("--routing", choices=ROUTINGS)
    add("--trace", type=Path, help="agentic trace (default: generated conversations)")
    add("--options", type=json.loads, help="the connector's options as JSON")
    add("--flat-cost", action="store_true", default=None)
    add("--charge-cpu", action=argparse.BooleanOptionalAction)
    for name in (
        "engines",
        "cards",
        "drives-per-card",
        "users",
        "hits",
        "tokens",
        "miss-tokens",
        "reply-tokens",
        "block-tokens",
    ):
        add(f"--{name}", type=int, metavar="N")
    for name in (
        "gbps",
        "card-gib",
        "link-gbits",
        "cores",
        "file-gbps",
        "later-gbps",
        "tier-gib",
        "speed",
        "seconds",
        "per-second",
        "skip-seconds",
    ):
        add(f"--{name}", type=float, metavar="X")
    return parser


def main() -> None:
    changes = {name: value for name, value in vars(_parser().parse_args()).items() if value is not None}
    names = [name for given in changes.pop("cases") for name in _GROUPS.get(given, [given])]
    seeds = changes.pop("seeds")
    systems = changes.pop("systems")
    jobs = changes.pop("jobs")
    runs = [(name, seed, system) for name in names for seed in seeds for system in systems]
    setups = [replace(_CASES[name], seed=seed, system=system, **changes) for name, seed, system in runs]
    started = time.monotonic()
    with temporary_emulator() as emulator:
        for (name, seed, system), figures in zip(runs, simulate_all(emulator, setups, jobs), strict=True):
            values = "; ".join(f"{quantity} {format_number(value)}" for quantity, value in figures.items())
            print(
                f"[{time.monotonic() - started:3.0f} s] {name}, seed {seed}, {system:6} {values}", flush=True
            )


if __name__ == "__main__":
    try:
        main()
    except (LocalClusterError, ProgramNotFoundError, OSError, ValueError) as error:
        sys.exit(f"bench agents: {error}")
