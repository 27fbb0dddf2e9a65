"""Emulated engines with and without akv, when the cards' links are the bottleneck."""

from __future__ import annotations

import subprocess
from dataclasses import replace

from bench.options import Options
from bench.overload.cases import CASES, run_case
from bench.overload.testbed import start_emulator
from bench.results import REPO_ROOT, Result, require
from bench.vllm.emulated.client import Emulator


def run(options: Options, result: Result) -> None:
    """Emulated GPUs on real cards with slow links, and the same restores in virtual time. Needs root.

    Each case runs once and in real time, which takes about 7 minutes in all.
    """
    require(subprocess.call([REPO_ROOT / "tools/setup-engines"]) == 0, "could not install vLLM")
    with start_emulator() as emulator:
        measure(emulator, result, quick=options.quick)


def measure(emulator: Emulator, result: Result, *, quick: bool) -> None:
    cases = CASES
    if quick:
        names = ("restores-slow", "arrival-cpu", "checkpoints")
        cases = {name: replace(CASES[name], title=name, count=2, tokens=4000, cards=1) for name in names}
    for number, (name, case) in enumerate(cases.items(), 1):
        print(f"Case {number} of {len(cases)}: {case.title}", flush=True)
        run_case(emulator, name, case, result)
