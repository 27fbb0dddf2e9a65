"""Emulated engines with and without akv, when the cards' links are the bottleneck."""

from __future__ import annotations

import subprocess
from dataclasses import replace

from bench.options import Options
from bench.overload.cases import CASES, run_case
from bench.overload.models import MODELS
from bench.overload.sweep import Sweep, run_sweep
from bench.overload.testbed import start_emulator
from bench.results import REPO_ROOT, Result, require
from bench.vllm.emulated.client import Emulator

_QUICK_SWEEP = Sweep("mla", loads=(2,), seconds=0.3, burst_seconds=0.2, engines=2, tokens=4000, warm_tokens=0)


def run(options: Options, result: Result) -> None:
    """TTFT and useful bytes of emulated GPUs at 0.5 to 4 times the cards' bandwidth. Needs root.

    Everything runs once and in real time, which takes about 20 minutes.
    """
    require(subprocess.call([REPO_ROOT / "tools/setup-engines"]) == 0, "could not install vLLM")
    with start_emulator() as emulator:
        measure(emulator, result, quick=options.quick)


def measure(emulator: Emulator, result: Result, *, quick: bool) -> None:
    cases = CASES
    sweeps = [Sweep(model) for model in MODELS]
    if quick:
        names = ("restores-staged", "arrival-cpu", "checkpoints")
        cases = {name: replace(CASES[name], title=name, count=2, tokens=4000, cards=1) for name in names}
        sweeps = [_QUICK_SWEEP]
    for number, (name, case) in enumerate(cases.items(), 1):
        print(f"Case {number} of {len(cases)}: {case.title}", flush=True)
        run_case(emulator, name, case, result)
    for sweep in sweeps:
        run_sweep(emulator, sweep, result)
