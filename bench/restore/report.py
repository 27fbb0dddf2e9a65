"""The names in a saved result of the benchmark `restore`, and its targets."""

from __future__ import annotations

from bench.results import Result, published_median

LOCAL_READ, TCP_READ = "local read", "read over TCP"
LOCAL_WRITE, TCP_WRITE = "local write", "write over TCP"
AKV, LOOP, FILES = "akv", "bare loop", "plain files"
RATE, CPU, CPU_BY_PROCESS = "GB/s", "CPU s/GB", "akv's CPU s/GB"
CLIENT, GATEWAY, CARD = "client", "gateway", "card"

_MIN_RATE_RATIOS = {LOCAL_READ: 0.9, TCP_READ: 0.8, TCP_WRITE: 0.5}
_MAX_CPU_RATIOS = {LOCAL_READ: 1.4, TCP_READ: 1.3, TCP_WRITE: 1.35}


def add_ratios(result: Result) -> None:
    """Add akv's ratios to the bare loop, and the targets for those ratios."""
    for unit, bound, targets in ((RATE, "at least", _MIN_RATE_RATIOS), (CPU, "at most", _MAX_CPU_RATIOS)):
        result.add_ratios(unit, AKV, LOOP)
        for path, target in targets.items():
            result.add(path, f"target, {bound}", unit, target)


def published_cpu(path: str, *processes: str) -> float:
    """Return the CPU seconds per GB that were published for a path, summed over some of akv's processes."""
    return sum(published_median("restore", CPU_BY_PROCESS, path, name) for name in processes)
