"""The NVMe/TCP initiator without a gateway, pinned to one core with its target on another."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import product
from pathlib import Path

from akvcli.local import LocalCluster
from bench.measure import format_size, shuffled
from bench.options import Options
from bench.peers import spdk
from bench.peers.install import run_command
from bench.results import Result
from controlplane.base.programs import find_program

_SIZES = (64 << 10, 256 << 10, 1 << 20, 2 << 20)
_DEPTHS = (1, 8, 32)
_WAIT_MODES = ("sleep", "adaptive", "poll")


def run(options: Options, result: Result) -> None:
    """Initiator throughput against a software card, or next to spdk_nvme_perf on SPDK's target (--spdk)."""
    sizes = options.sizes or (_SIZES[:1] if options.quick else _SIZES)
    depths = options.batches or (_DEPTHS[:1] if options.quick else _DEPTHS)
    cores = sorted(os.sched_getaffinity(0))
    systems = [*_WAIT_MODES, *(["spdk_nvme_perf"] if options.spdk else [])]
    result.conditions = {"target": "SPDK nvmf_tgt" if options.spdk else "akv-softcard"}
    with _target(options.spdk, cores[0]) as (address, port, nqn):
        for repeat, operation, size, depth in product(
            range(options.repeats), ("read", "write"), sizes, depths
        ):
            case = f"{operation} {format_size(size)} x{depth}"
            for system in shuffled(systems, repeat, case):
                if options.spdk and system not in _WAIT_MODES:
                    speed = spdk.perf(
                        options.spdk, port, cores[-1], operation=operation, size=size, depth=depth
                    )
                    result.add(case, system, "GB/s", speed)
                    continue
                output = run_command(
                    *("taskset", "-c", cores[-1], find_program("akv-loadgen"), "--waiting", system),
                    *("--target", f"{address}:{port}", "--nqn", nqn, "--op", operation),
                    *("--io-size", size, "--qd", depth, "--seconds", 0.1 if options.quick else 1),
                )
                for unit, key in (("GB/s", "gb_per_s"), ("cores used", "cpu_cores"), ("p99, µs", "p99_us")):
                    result.add(case, system, unit, json.loads(output)[key])


@contextmanager
def _target(spdk_tree: Path | None, core: int) -> Iterator[tuple[str, int, str]]:
    """Start the target and yield its address, port and NQN."""
    if spdk_tree:
        with spdk.target(spdk_tree, core) as target:
            yield target
    else:
        with LocalCluster(capacity=1 << 30, gateways=0) as cluster:
            [card] = cluster.cards
            os.sched_setaffinity(card.pid, {core})
            yield card.address, card.port, card.nqn
