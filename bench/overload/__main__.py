"""Run single cases of the overload benchmark, or one model's sweep, with other values. Nothing is saved."""

from __future__ import annotations

import argparse
import json
import sys
from dataclasses import fields, replace

from akvcli.local import LocalClusterError
from bench.overload import report
from bench.overload.cases import CASES, run_case
from bench.overload.models import MODELS
from bench.overload.sweep import Sweep, run_sweep
from bench.overload.testbed import LOG_DIR, start_emulator
from bench.results import BenchmarkError, Result


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("python -m bench.overload", description=__doc__)
    add = parser.add_argument
    add("names", nargs="+", choices=[*CASES, "sweep"])
    add("--model", choices=MODELS)
    add("--gbps", type=float, help="each card's link in GB/s, before scaling")
    add("--cards", type=int)
    add("--path", choices=("pool", "staged"))
    add("--ranks", type=int, help="tensor parallel size")
    add("--tokens", type=int, help="length of the prompts, or of a sweep's longest")
    add("--seed", type=int)
    add("--options", type=json.loads, help="the connector's options as JSON")
    add("--count", type=int, help="number of prompts (cases)")
    add("--warm-tokens", type=int, help="length of a prompt that each engine computes first")
    add("--engines", type=int, help="number of engines (sweep)")
    add("--loads", type=float, nargs="*", help="multiples of the cards' bandwidth (sweep)")
    add("--seconds", type=float, help="duration of the arrivals at a load of 2 or more (sweep)")
    add("--burst-seconds", type=float, help="0 for no burst (sweep)")
    return parser


def main() -> None:
    parser = _parser()
    changes = {name: value for name, value in vars(parser.parse_args()).items() if value is not None}
    names = changes.pop("names")
    for name in names:
        if unknown := changes.keys() - {field.name for field in fields(CASES.get(name, Sweep()))}:
            parser.error(f"{name} has no {', '.join(sorted(unknown))}")
    with start_emulator() as emulator:
        for name in names:
            result = Result(suite="overload")
            if name == "sweep":
                run_sweep(emulator, Sweep(**changes), result)
            else:
                case = replace(CASES[name], title=name, **changes)
                for label, detail in run_case(emulator, name, case, result).items():
                    print(f"{label}: {detail}")
            print(f"{report.tables(result)}\n", flush=True)
    print(f"The targets are for the default values. The engines' logs are in {LOG_DIR}.")


if __name__ == "__main__":
    try:
        main()
    except (BenchmarkError, LocalClusterError) as error:
        sys.exit(f"bench overload: {error}")
