"""Run simulated histories on all cores, for `make soak` or to replay a failure."""

from __future__ import annotations

import argparse
import sys
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from rich.progress import track

from tests.simulation.history import HistoryFailed, format_trace, run_history


def _run(seed: int, faults: int, *, trace: bool) -> tuple[bool, str]:
    try:
        world = run_history(seed, faults)
    except HistoryFailed as failure:
        return False, str(failure)
    return True, format_trace(world) if trace else ""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="seed of the first history; the others count up")
    parser.add_argument("--histories", type=int, default=5000)
    parser.add_argument("--faults", type=int, default=20, help="faults in each history")
    parser.add_argument("--trace", action="store_true", help="also print the events of successful histories")
    options = parser.parse_args()
    seeds, failures = range(options.seed, options.seed + options.histories), 0
    with ProcessPoolExecutor() as pool:
        results = pool.map(partial(_run, faults=options.faults, trace=options.trace), seeds, chunksize=10)
        for passed, text in track(results, "simulating", total=len(seeds)):
            failures += not passed
            if text:
                print(text, flush=True)
    faults = len(seeds) * options.faults
    print(f"{len(seeds)} histories from seed {options.seed} with {faults} faults: {failures} failed")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
