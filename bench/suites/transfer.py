"""PUT and GET throughput from one client to one in-memory server over loopback TCP."""

from __future__ import annotations

import math
import statistics
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import product
from pathlib import Path

from bench.measure import format_size, shuffled
from bench.options import Options
from bench.peers.install import LMCACHE, WHEELS
from bench.peers.systems import AKV_PATHS, BASELINE, PEERS, Launcher, System
from bench.results import Result, require

_SIZES = (256 << 10, 1 << 20, 2 << 20, 4 << 20)
_BATCHES = (1, 32)
_CAPACITY_IN_SAMPLES = 8
# Servers take page faults until their memory has filled once.
_WARM_UP_BYTES = 4608 << 20
# While a busy thread competes for the GIL, every call takes milliseconds, so fewer calls are made. redis-py
# is excluded, because it reacquires the GIL after each read of its socket.
_BUSY_CALLS = 64
_NEVER_BUSY = {"redis-py"}
_BUSY_UNIT = "GB/s, busy thread"


def run(options: Options, result: Result) -> None:
    """Throughput of every transfer path of the client, next to a raw TCP socket."""
    _measure(options.systems or (BASELINE, *AKV_PATHS), options, result)


def run_peers(options: Options, result: Result) -> None:
    """Throughput of akv, Mooncake and two Redis clients, idle and beside a busy thread (downloads them)."""
    _measure(list(dict.fromkeys(["akv", *(options.systems or PEERS)])), options, result, with_busy=True)
    result.conditions["packages"] = [LMCACHE, *(wheel for wheels in WHEELS.values() for wheel in wheels)]
    add_speedups(result)
    add_speedups(result, _BUSY_UNIT, "akv speedup, busy thread")


def add_speedups(result: Result, unit: str = "GB/s", table: str = "akv speedup") -> None:
    """Add akv's worst and best speedup over the block sizes.

    A speedup is the median of the throughput ratios between samples of the same repeat.
    """
    by_size: dict[tuple[str, str], list[float]] = {}
    for case, systems in result.samples[unit].items():
        operation, *_, batch = case.split()
        for peer in (name for name in systems if name != "akv"):
            ratios = (ours / theirs for ours, theirs in zip(systems["akv"], systems[peer], strict=True))
            by_size.setdefault((f"{operation} {batch}", peer), []).append(statistics.median(ratios))
    for (case, peer), speedups in by_size.items():
        result.add(case, f"{peer}, worst", table, min(speedups))
        result.add(case, f"{peer}, best", table, max(speedups))


def _measure(names: Sequence[str], options: Options, result: Result, *, with_busy: bool = False) -> None:
    sizes = options.sizes or (_SIZES[:1] if options.quick else _SIZES)
    batches = options.batches or _BATCHES
    memory = max(sizes) * max(batches)
    sample_bytes = max((16 if options.quick else 256) << 20, memory)
    result.conditions = {"bytes_per_sample": sample_bytes, "cards": 1}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="akv-bench-")))
        launcher = Launcher(stack, directory, options.peers_dir, memory, _CAPACITY_IN_SAMPLES * sample_bytes)
        systems = {name: launcher.start(name) for name in names}
        _warm_up(systems, (max(sizes), max(batches), sample_bytes // memory), result)
        for repeat, size, batch in product(range(options.repeats), sizes, batches):
            calls = sample_bytes // (size * batch)
            gigabytes = calls * batch * size / 1e9
            samples = {
                name: systems[name].run_case(size, batch, calls)
                for name in shuffled(names, repeat, size, batch)
            }
            for name, operation in product(names, ("PUT", "GET")):
                require(
                    name == BASELINE or not samples[name]["wrong_blocks"], f"{name} returned wrong blocks"
                )
                seconds, cpu = samples[name][operation]
                case = f"{operation} {format_size(size)} x{batch}"
                result.add(case, name, "GB/s", gigabytes / seconds)
                result.add(case, name, "CPU s/GB, client and servers", cpu / gigabytes)
            if with_busy:
                busy = {
                    name: systems[name] for name in shuffled(names, repeat, size) if name not in _NEVER_BUSY
                }
                _measure_busy(busy, size, batch, min(calls, _BUSY_CALLS), result)


def _measure_busy(systems: dict[str, System], size: int, batch: int, calls: int, result: Result) -> None:
    samples = {name: system.run_case(size, batch, calls, busy=True) for name, system in systems.items()}
    for name, operation in product(sorted(samples), ("PUT", "GET")):
        require(not samples[name]["wrong_blocks"], f"{name} returned wrong blocks")
        seconds, _ = samples[name][operation]
        result.add(
            f"{operation} {format_size(size)} x{batch}",
            name,
            _BUSY_UNIT,
            calls * batch * size / 1e9 / seconds,
        )


def _warm_up(systems: dict[str, System], case: tuple[int, int, int], result: Result) -> None:
    """Bring every client and server to a steady state, and record each server's cold-start throughput."""
    sample_bytes, warm_servers = math.prod(case), set()
    for name, system in systems.items():
        first = system.run_case(*case)
        if system.servers[0] in warm_servers:
            continue
        warm_servers.add(system.servers[0])
        for operation in ("PUT", "GET"):
            result.add(operation, name, "cold start, GB/s", sample_bytes / 1e9 / first[operation][0])
        for _ in range(0 if result.quick else _WARM_UP_BYTES // sample_bytes):
            system.run_case(*case)
