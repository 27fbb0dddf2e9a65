"""Multi-turn conversations on two real vLLM replicas: no shared cache, vLLM's filesystem tier, and akv."""

from __future__ import annotations

import itertools
import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from akv.cli.local.process import Process
from bench.akv_server import NO_MEMORY_TIER, AkvServer
from bench.options import Options
from bench.process_trees import cpu_seconds
from bench.results import REPO_ROOT, Result, require
from bench.vllm.aiperf import WHEELS, LoadGenerator, Report, Workload
from bench.vllm.server import SMOLLM2, SMOLLM2_TOKEN_BYTES, VllmServer, connector_config, fs_tier_config

_SUMMARY, _HITS = "two replicas", "hits, % of prompt tokens"
# Rows of the table of hits, and the `source` label of vLLM's metric for each.
_SOURCES = {"prefix cache": "device", "host memory": "host", "drive": "disk"}
_BASELINE = "no cache"
_TIERS = "CPU + filesystem tiers"
_AKV = "akv"
_AKV_DRIVES = "akv, drives only"
_REPLICAS = 2
_THREADS = max(1, len(os.sched_getaffinity(0)) // _REPLICAS)
_LOG_DIR = REPO_ROOT / "build/bench/serving"
# The number of conversations is odd. With an even number, round-robin routing would tend to keep each
# conversation on one replica.
_FULL = Workload(conversations=13, turns=8, shared_tokens=256, document_tokens=512)
_QUICK = Workload(conversations=9, turns=2, shared_tokens=128, document_tokens=384)

_Configs = Sequence[dict[str, Any] | None]


class _Storage(NamedTuple):
    """One `--kv-transfer-config` for each replica, and the processes that the replicas share."""

    configs: _Configs
    servers: Sequence[Process] = ()


class _System(NamedTuple):
    """A running system, and the folder of its logs."""

    title: str
    replicas: Sequence[VllmServer]
    servers: Sequence[Process]
    logs: Path


def run(options: Options, result: Result) -> None:
    """Conversations on two vLLM replicas on CPU: no external cache, vLLM's filesystem tier and akv.

    The replicas of all caches run side by side, and take turns. Each repeat has new conversations, which are
    the same for all systems. The slow system without a cache runs only once.
    """
    names = options.select_systems(_SYSTEMS)
    require(subprocess.call([REPO_ROOT / "tools/setup-engines"]) == 0, "could not install vLLM")
    generator = LoadGenerator(options.peers_dir / "aiperf")
    # A replica's KV cache and its CPU tier have `cache_bytes` each.
    workload, cache_bytes = (_QUICK, 48 << 20) if options.quick else (_FULL, 192 << 20)
    result.shows_ranges = True
    result.conditions = {
        "model": SMOLLM2,
        "dtype": "float32",
        "tools": WHEELS,
        "replicas": _REPLICAS,
        "threads_per_replica": _THREADS,
        "kv_cache_bytes": cache_bytes,
        "host_pool_bytes": cache_bytes,
        **asdict(workload),
    }
    uncached = [name for name in names if _SYSTEMS[name][0] == _BASELINE]
    caches = [name for name in names if name not in uncached]
    for group, rounds in ((uncached, 1), (caches, options.repeats)):
        with tempfile.TemporaryDirectory(prefix="akv-") as folder, ExitStack() as stack:
            systems = [_start_system(stack, name, Path(folder), cache_bytes) for name in group]
            for replica in (replica for system in systems for replica in system.replicas):
                replica.wait_ready().complete([0] * 16)  # A warm-up that is too short to be cached.
            for number in range(rounds):
                conversations = replace(workload, seed=workload.seed + number)
                for system in _rotated(systems, number):
                    print(f"[{number + 1}/{rounds}] {system.title}; logs are in {system.logs}", flush=True)
                    report = _measure(system, generator, conversations, result)
                    _record_workload(system.title, report, workload, cache_bytes, result)
    for title in (_AKV, _AKV_DRIVES):
        result.add_ratios(_SUMMARY, title, _TIERS)


def _rotated(systems: list[_System], rounds: int) -> list[_System]:
    """Return an order in which each system runs first in turn."""
    return [systems[(rounds + index) % len(systems)] for index in range(len(systems))]


def _measure(system: _System, generator: LoadGenerator, workload: Workload, result: Result) -> Report:
    groups = {
        "replicas": [replica.pid for replica in system.replicas],
        "`akv serve`": [server.pid for server in system.servers],
    }
    cpu_before = {group: cpu_seconds(pids) for group, pids in groups.items() if pids}
    hits_before = _count_hits(system)
    report = generator.run(workload, SMOLLM2, system.replicas, system.logs / f"seed-{workload.seed}")
    _record_speed(system.title, report, result)
    hits = {row: tokens - hits_before[row] for row, tokens in _count_hits(system).items()}
    _record_hits(system.title, report, hits, result)
    for group, earlier in cpu_before.items():
        seconds = cpu_seconds(groups[group]) - earlier
        result.add(f"CPU s per request, {group}", system.title, _SUMMARY, seconds / workload.requests)
    return report


def _start_fs_tier(stack: ExitStack, folder: Path, pool_bytes: int) -> _Storage:
    # akv stores the KV of replies by default, so the filesystem tier is configured to match.
    configs = (fs_tier_config(folder, pool_bytes, offload_prompt_only=False) for _ in range(_REPLICAS))
    return _Storage([stack.enter_context(config) for config in configs])


def _start_akv(stack: ExitStack, folder: Path, _pool_bytes: int, flags: Sequence[str] = ()) -> _Storage:
    server = stack.enter_context(AkvServer(folder, "--capacity", "4G", *flags))
    server.wait_ready()
    return _Storage([connector_config(socket=server.paths.gateway_socket)] * _REPLICAS, [server])


# The title of each system, and the function that starts its storage. akv's default memory tier holds the
# whole working set, which the CPU tiers do not, so akv also runs without that tier.
_SYSTEMS: dict[str, tuple[str, Callable[[ExitStack, Path, int], _Storage]]] = {
    "none": (_BASELINE, lambda *_: _Storage([None] * _REPLICAS)),
    "fs": (_TIERS, _start_fs_tier),
    "akv": (_AKV, _start_akv),
    "akv-drives": (_AKV_DRIVES, partial(_start_akv, flags=[NO_MEMORY_TIER])),
}


def _start_system(stack: ExitStack, name: str, folder: Path, cache_bytes: int) -> _System:
    """Start a system's storage and replicas, without waiting for the replicas."""
    title, start_storage = _SYSTEMS[name]
    logs = _LOG_DIR / name
    shutil.rmtree(logs, ignore_errors=True)
    storage = start_storage(stack, folder / name, cache_bytes)
    replicas = [
        VllmServer(
            f"replica-{number}",
            SMOLLM2,
            logs,
            {"OMP_NUM_THREADS": _THREADS},
            kv_transfer_config=config,
            kv_cache_memory_bytes=cache_bytes,
            max_model_len="auto",
            fingerprint_mode="custom",
            fingerprint_value=f"replica-{number}",
        )
        for number, config in enumerate(storage.configs)
    ]
    for replica in replicas:
        stack.enter_context(replica)
    return _System(title, replicas, storage.servers, logs)


def _record_speed(system: str, report: Report, result: Result) -> None:
    result.add("requests/s", system, _SUMMARY, report.summary["request_throughput"]["avg"])
    for name in ("p50", "p90"):
        result.add(f"TTFT {name}, s", system, _SUMMARY, report.summary["time_to_first_token"][name] / 1e3)


def _count_hits(system: _System) -> dict[str, float]:
    """Return the cached tokens so far by row of `_SOURCES`, and fail if akv has failed a transfer."""

    def total(name: str, **labels: str) -> float:
        return sum(replica.metric(name, **labels) for replica in system.replicas)

    hits = {row: total("prompt_tokens_cached_by_source_total", source=name) for row, name in _SOURCES.items()}
    cached = total("prompt_tokens_cached_total")
    title = system.title
    require(sum(hits.values()) == cached, f"{title}: vLLM's hits {hits} do not add up to {cached:.0f} tokens")
    for operation in ("load", "store"):
        failed = total(f"akv_{operation}_failed_blocks_total")
        require(not failed, f"{title} failed to {operation} {failed:.0f} blocks; is the machine overloaded?")
    return hits


def _record_hits(system: str, report: Report, hits: dict[str, float], result: Result) -> None:
    prompt_tokens = sum(request.prompt_tokens for request in report.requests)
    for row, tokens in hits.items():
        result.add(row, system, _HITS, 100 * tokens / prompt_tokens)
    require(system == _BASELINE or hits["drive"] > 0, f"{system} restored nothing")
    computed = (prompt_tokens - sum(hits.values())) / len(report.requests)
    result.add("computed prompt tokens per request", system, _SUMMARY, computed)


def _record_workload(
    system: str, report: Report, workload: Workload, cache_bytes: int, result: Result
) -> None:
    """Record the workload as the replicas saw it, and fail if the workload does not need a shared cache."""
    unshared = sum(turns[-1].prompt_tokens - workload.shared_tokens for turns in report.conversations)
    working_set = (workload.shared_tokens + unshared) * SMOLLM2_TOKEN_BYTES
    own_caches = _REPLICAS * cache_bytes * 2  # Each replica may have a CPU tier.
    require(working_set > own_caches, f"the replicas' {own_caches:,} bytes hold the working set")
    moves = [
        earlier.replica != later.replica
        for turns in report.conversations
        for earlier, later in itertools.pairwise(turns)
    ]
    require(any(moves), "no conversation moved between the replicas")
    for row, value in {
        "prompt tokens": sum(request.prompt_tokens for request in report.requests),
        "working set, MiB": working_set / 2**20,
        "later turns that changed replica, %": 100 * sum(moves) / len(moves),
    }.items():
        result.add(row, system, "workload", value)
