"""Run benchmarks, print their medians, and save every sample as JSON."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from akv_client import ClientError
from rich.console import Console
from rich.markdown import Markdown

from akv.cli.local import LocalClusterError
from bench.agents import report as agents_report
from bench.options import Options
from bench.results import BenchmarkError, Result
from bench.suites import (
    agents,
    busy_engine,
    encryption,
    eviction,
    failures,
    gpu,
    lookup,
    max_age,
    memory_tier,
    peers_disk,
    peers_memory,
    restore,
    saved_prefill,
    scheduler_cpu,
    serving,
    sglang_ttft,
    shared_prefix,
    sharing,
    size,
    tls,
    vllm_ttft,
)
from controlplane.base.programs import ProgramNotFoundError

SUITES: dict[str, Callable[[Options, Result], None]] = {
    "gpu": gpu.run,
    "size": size.run,
    "agents": agents.run,
    "peers-disk": peers_disk.run,
    "peers-memory": peers_memory.run,
    "restore": restore.run,
    "busy-engine": busy_engine.run,
    "lookup": lookup.run,
    "memory-tier": memory_tier.run,
    "eviction": eviction.run,
    "max-age": max_age.run,
    "sharing": sharing.run,
    "tls": tls.run,
    "encryption": encryption.run,
    "failures": failures.run,
    "vllm-ttft": vllm_ttft.run,
    "sglang-ttft": sglang_ttft.run,
    "saved-prefill": saved_prefill.run,
    "scheduler-cpu": scheduler_cpu.run,
    "serving": serving.run,
    "shared-prefix": shared_prefix.run,
}
_GROUPS = {"peers": ["peers-disk", "peers-memory"]}
# The simulations and predictions, with the functions that render their tables. A repeat uses another seed.
_SIMULATIONS = {"agents": agents_report.tables, "max-age": max_age.table, "size": size.table}
# These have fewer repeats by default.
_SLOW = {*_SIMULATIONS, "gpu", "memory-tier", "serving", "vllm-ttft", "sglang-ttft", "saved-prefill"}


def main(arguments: Sequence[str] | None = None) -> None:
    parsed = vars(_parser().parse_args(arguments))
    names = [name for word in parsed.pop("suites") for name in _GROUPS.get(word, [word])]
    output = parsed.pop("output")
    repeats = parsed.pop("repeats") or (1 if parsed["quick"] else None)
    for name in names:
        options = Options(repeats=repeats or (3 if name in _SLOW else 5), **parsed)
        partial = bool(options.systems or options.sizes or options.batches)
        result = Result(suite=name, quick=options.quick, partial=partial)
        try:
            SUITES[name](options, result)
        except (
            BenchmarkError,
            LocalClusterError,
            ProgramNotFoundError,
            ClientError,
            OSError,
            ValueError,
        ) as error:
            sys.exit(f"bench {name}: {error}")
        except KeyboardInterrupt:
            sys.exit(f"bench {name}: interrupted; its results were not saved")
        tables = _SIMULATIONS.get(name, Result.markdown)(result)
        Console(width=160).print(Markdown(tables))
        print(f"Saved {result.save(output)}")


def _parser() -> argparse.ArgumentParser:
    listing = "\n".join(f"  {name:16} {str(run.__doc__).splitlines()[0]}" for name, run in SUITES.items())
    listing += "".join(f"\n  {group:16} Runs {' and '.join(names)}." for group, names in _GROUPS.items())
    parser = argparse.ArgumentParser(
        "python -m bench",
        description=__doc__,
        epilog=f"benchmarks:\n{listing}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("suites", nargs="+", choices=[*SUITES, *_GROUPS], metavar="NAME")
    add("--repeats", type=_positive, help="samples per case (default: 5; slow benchmarks: 3)")
    add("--quick", action="store_true", help="a short smoke test, whose results are never published")
    add("--output", type=Path, default="build/bench", help="directory for results (default: %(default)s)")
    add("--sizes", type=_sizes, help="block sizes, such as 256K,2M (peers)")
    add("--batches", type=_sizes, help="blocks per call, such as 1,32 (peers-memory)")
    add(
        "--systems",
        type=lambda text: text.split(","),
        help="columns to measure (gpu, peers, failures, serving)",
    )
    add("--trace", type=Path, help="Mooncake or agentic trace (default: generated conversations)")
    add("--peers-dir", type=Path, default="build/peers", help="peer installation (default: %(default)s)")
    add(
        "--against",
        type=Path,
        action="append",
        default=[],
        metavar="CLONE",
        help="also measure the akv that `tools/setup run` has built in this folder; repeatable (busy-engine)",
    )
    return parser


def _positive(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"expected a positive integer, got {text!r}")
    return int(text)


def _sizes(text: str) -> list[int]:
    shifts = {"K": 10, "M": 20}
    return [_positive(part.rstrip("KM")) << shifts.get(part[-1], 0) for part in text.upper().split(",")]


if __name__ == "__main__":
    main()
