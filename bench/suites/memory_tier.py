"""The memory tier's own code, at a real server's size and age."""

from __future__ import annotations

import os
import subprocess

from bench.options import Options
from bench.results import REPO_ROOT, Result, require

_PROGRAM = REPO_ROOT / "build/release/tests/native/tier_bench"
_AGED = "an aged tier"
_DEADLINE_SECONDS = 1800


def run(options: Options, result: Result) -> None:
    """Fills, lookups, mappings and index of the memory tier at 128 GiB and 2 TiB, and its page faults.

    The large tiers lie on address space that is never touched, so their times leave out the copies and the
    kernel's work on pages.
    """
    build = subprocess.run([REPO_ROOT / "tools/native-tests", "release", _PROGRAM.name], check=False)
    require(build.returncode == 0, f"cannot build {_PROGRAM.name}")
    small, large = (8, 32) if options.quick else (128, 2048)
    turnovers = 3 if options.quick else 30
    real_mib = 128 if options.quick else 1024
    result.conditions = {"turnovers": turnovers, "real_pages_mib": real_mib}
    for _ in range(options.repeats):
        for gibibytes in (small, large):
            for case, value in _figures("aged", gibibytes, turnovers).items():
                result.add(case, f"{gibibytes:,} GiB", _AGED, value)
        for pages in ("huge", "small"):
            for threads in sorted({1, len(os.sched_getaffinity(0))}):
                for case, value in _figures("pages", real_mib, threads, pages).items():
                    result.add(case, f"{pages} pages, threads: {threads}", "real pages", value)
    result.add_ratios(_AGED, f"{large:,} GiB", f"{small:,} GiB")


def _figures(*arguments: object) -> dict[str, float]:
    command = [str(word) for word in (_PROGRAM, *arguments)]
    print("Running", *command[1:])
    ended = subprocess.run(command, capture_output=True, text=True, timeout=_DEADLINE_SECONDS, check=False)
    require(ended.returncode == 0, f"{_PROGRAM.name} ended with code {ended.returncode}: {ended.stderr}")
    lines = (line.rpartition(": ") for line in ended.stdout.splitlines())
    return {case: float(value) for case, _, value in lines}
