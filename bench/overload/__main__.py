"""Run single cases of the overload benchmark, with parameters from the command line. Nothing is saved."""

from __future__ import annotations

import argparse
import json
import sys
from dataclasses import replace

from akvcli.local import LocalClusterError
from bench.overload import report
from bench.overload.cases import CASES, run_case
from bench.overload.models import MODELS
from bench.overload.testbed import LOG_DIR, start_emulator
from bench.results import BenchmarkError, Result
from controlplane.base.programs import ProgramNotFoundError


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("python -m bench.overload", description=__doc__)
    add = parser.add_argument
    add("names", nargs="+", choices=CASES)
    add("--model", choices=MODELS)
    add("--gbps", type=float, help="each card's link in GB/s, before scaling")
    add("--cards", type=int)
    add("--ranks", type=int, help="tensor parallel size")
    add("--tokens", type=int, help="length of the prompts")
    add("--seed", type=int)
    add("--options", type=json.loads, help="the connector's options as JSON")
    add("--count", type=int, help="number of prompts")
    add("--warm-tokens", type=int, help="length of a prompt that each engine computes first")
    return parser


def main() -> None:
    changes = {name: value for name, value in vars(_parser().parse_args()).items() if value is not None}
    names = changes.pop("names")
    with start_emulator() as emulator:
        for name in names:
            result = Result(suite="overload")
            case = replace(CASES[name], title=name, **changes)
            for label, detail in run_case(emulator, name, case, result).items():
                print(f"{label}: {detail}")
            print(f"{report.table(result)}\n", flush=True)
    print(f"The targets are for the default values. The engines' logs are in {LOG_DIR}.")


if __name__ == "__main__":
    try:
        main()
    except (BenchmarkError, LocalClusterError, ProgramNotFoundError) as error:
        sys.exit(f"bench overload: {error}")
