"""Coding agents on one simulated server, for a range of sizes of vLLM's CPU tier."""

from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path
from statistics import fmean

from bench.agents import setups
from bench.agents.runner import Run, record
from bench.agents.setups import AGENT_CASES, AKV, CPU_TIER, FILESYSTEM_TIER, NO_CACHE, Setup
from bench.options import Options
from bench.results import REPO_ROOT, Result, markdown_table, require
from bench.vllm.emulated.client import Emulator, temporary_emulator

SERVER = AGENT_CASES["one-server"]
_TWO_DRIVES = AGENT_CASES["two-drives"]

NO_DRIVES = "no drives"
FILESYSTEM_TIER_8 = "filesystem tier, 8 drives"
AKV_8 = "akv, 8 drives"
_COLUMNS = {
    NO_DRIVES: replace(SERVER, system=CPU_TIER),
    FILESYSTEM_TIER_8: replace(SERVER, system=FILESYSTEM_TIER),
    AKV_8: replace(SERVER, system=AKV),
    "filesystem tier, 2 drives": replace(_TWO_DRIVES, system=FILESYSTEM_TIER),
    "akv, 2 drives": replace(_TWO_DRIVES, system=AKV),
}
_TIERS_GIB = (0, 128, 256, 384, 512, 768, 1024)


def run(options: Options, result: Result) -> None:
    """Requests of coding agents against host memory, on one simulated server.

    Each repeat uses a different seed. A row of the result is the size of the CPU tier in GiB.
    """
    require(subprocess.call([REPO_ROOT / "tools/setup-engines"]) == 0, "could not install vLLM")
    with temporary_emulator() as emulator:
        measure(emulator, result, options.repeats, options.trace, quick=options.quick)


def measure(emulator: Emulator, result: Result, seeds: int, trace: Path | None, *, quick: bool) -> None:
    result.conditions = {"trace": trace.name if trace else "generated", "seeds": seeds}
    runs = [
        Run(str(tier_gib), column, replace(setup, seed=seed, trace=trace))
        for seed in range(1, seeds + 1)
        for tier_gib in (_TIERS_GIB[:2] if quick else _TIERS_GIB)
        for column, setup in _setups(tier_gib, quick=quick).items()
    ]
    record(emulator, runs, result)


def tables(result: Result) -> str:
    """Render the request rates as the mean of the seeds, followed by the lowest and the highest seed."""
    header = [f"simulated {setups.REQUESTS} by CPU tier, GiB", *_COLUMNS]
    rows = (
        [tier_gib, *(_mean_and_range(row[column]) if column in row else "" for column in _COLUMNS)]
        for tier_gib, row in result.samples[setups.REQUESTS].items()
    )
    return markdown_table(header, rows) + "\n\nTrace: {trace}. Seeds: {seeds}.".format(**result.conditions)


def _setups(tier_gib: int, *, quick: bool) -> dict[str, Setup]:
    """Return each column's setup. The filesystem tier has none without a CPU tier, which it requires."""
    columns = {}
    for column, setup in _COLUMNS.items():
        if tier_gib == 0 and setup.system == FILESYSTEM_TIER:
            continue
        has_no_cache = tier_gib == 0 and setup.system == CPU_TIER
        sized = replace(setup, tier_gib=tier_gib, system=NO_CACHE if has_no_cache else setup.system)
        columns[column] = replace(sized, users=24, seconds=40) if quick else sized
    return columns


def _mean_and_range(values: list[float]) -> str:
    return f"{fmean(values):.2f} ({min(values):.2f} to {max(values):.2f})"
