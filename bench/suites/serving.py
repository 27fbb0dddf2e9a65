"""Multi-turn conversations on two real vLLM replicas: no shared cache, vLLM's filesystem tier, and akv."""

from __future__ import annotations

import itertools
import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from akv.cli.local.process import Process
from bench.akv_server import AkvServer
from bench.options import Options
from bench.results import REPO_ROOT, Result, require
from bench.vllm.aiperf import WHEELS, LoadGenerator, Report, Workload
from bench.vllm.server import SMOLLM2, SMOLLM2_TOKEN_BYTES, VllmServer, connector_config, fs_tier_config

_SUMMARY, _HITS = "two replicas", "hits, % of prompt tokens"
# Rows of the table of hits, and the `source` label of vLLM's metric for each.
_SOURCES = {"prefix cache": "device", "host memory": "host", "drive": "disk"}
_BASELINE = "no cache"
_REPLICAS = 2
_BLOCK_TOKENS = 128  # vLLM's default on CPU.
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


def run(options: Options, result: Result) -> None:
    """Conversations on two vLLM replicas on CPU: no external cache, vLLM's filesystem tier and akv.

    Each system gets new replicas and empty caches, and runs once whatever `--repeats` is.
    """
    names = options.systems or list(_SYSTEMS)
    require(set(names) <= set(_SYSTEMS), f"unknown system in {names}; choose from {', '.join(_SYSTEMS)}")
    require(subprocess.call([REPO_ROOT / "tools/setup-engines"]) == 0, "could not install vLLM")
    generator = LoadGenerator(options.peers_dir / "aiperf")
    # A replica's KV cache and its CPU tier have `cache_bytes` each.
    workload, cache_bytes = (_QUICK, 48 << 20) if options.quick else (_FULL, 192 << 20)
    threads = max(1, len(os.sched_getaffinity(0)) // _REPLICAS)
    result.conditions = {
        "model": SMOLLM2,
        "dtype": "float32",
        "tools": WHEELS,
        "replicas": _REPLICAS,
        "threads_per_replica": threads,
        "kv_cache_bytes": cache_bytes,
        "host_pool_bytes": cache_bytes,
        **asdict(workload),
    }
    for number, name in enumerate(names, 1):
        system, start_storage = _SYSTEMS[name]
        logs = _LOG_DIR / name
        shutil.rmtree(logs, ignore_errors=True)
        print(f"[{number}/{len(names)}] {system}: starting the replicas; logs are in {logs}", flush=True)
        with tempfile.TemporaryDirectory(prefix="akv-") as folder, ExitStack() as stack:
            storage = start_storage(stack, Path(folder), cache_bytes)
            replicas = _start_replicas(stack, storage.configs, cache_bytes, threads, logs)
            groups = {"replicas": replicas, "`akv serve`": storage.servers}
            before = {group: _cpu_seconds(processes) for group, processes in groups.items() if processes}
            report = generator.run(workload, SMOLLM2, replicas, logs)
            _record_speed(system, report, result)
            _record_hits(system, report, replicas, result)
            for group, earlier in before.items():
                seconds = _cpu_seconds(groups[group]) - earlier
                result.add(f"CPU s per request, {group}", system, _SUMMARY, seconds / workload.requests)
            _record_workload(system, report, workload, cache_bytes, result)


def _start_fs_tier(stack: ExitStack, folder: Path, pool_bytes: int) -> _Storage:
    # akv stores the KV of replies by default, so the filesystem tier is configured to match.
    configs = (fs_tier_config(folder, pool_bytes, offload_prompt_only=False) for _ in range(_REPLICAS))
    return _Storage([stack.enter_context(config) for config in configs])


def _start_akv(stack: ExitStack, folder: Path, _pool_bytes: int, **options: object) -> _Storage:
    server = stack.enter_context(AkvServer(folder / "server", "--capacity", "4G"))
    server.wait_ready()
    return _Storage([connector_config(socket=server.paths.gateway_socket, **options)] * _REPLICAS, [server])


# The title of each system, and the function that starts its storage.
_SYSTEMS: dict[str, tuple[str, Callable[[ExitStack, Path, int], _Storage]]] = {
    "none": (_BASELINE, lambda *_: _Storage([None] * _REPLICAS)),
    "fs": ("CPU + filesystem tiers", _start_fs_tier),
    "akv": ("akv", _start_akv),
    "akv-blocks": (f"akv, `chunk_tokens` {_BLOCK_TOKENS}", partial(_start_akv, chunk_tokens=_BLOCK_TOKENS)),
}


def _cpu_seconds(programs: Sequence[Process]) -> float:
    """Return the CPU time of the programs and their descendants, including those that have exited."""
    seconds = 0.0
    for program in programs:
        root = psutil.Process(program.pid)
        for process in (root, *root.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                times = process.cpu_times()
                seconds += times.user + times.system + times.children_user + times.children_system
    return seconds


def _start_replicas(
    stack: ExitStack, configs: _Configs, cache_bytes: int, threads: int, logs: Path
) -> list[VllmServer]:
    replicas = [
        VllmServer(
            f"replica-{number}",
            SMOLLM2,
            logs,
            {"OMP_NUM_THREADS": threads},
            kv_transfer_config=config,
            kv_cache_memory_bytes=cache_bytes,
            max_model_len="auto",
            fingerprint_mode="custom",
            fingerprint_value=f"replica-{number}",
        )
        for number, config in enumerate(configs)
    ]
    for replica in replicas:
        stack.enter_context(replica)
    for replica in replicas:
        replica.wait_ready().complete([0] * 64)  # A warm-up that is too short to be cached.
    return replicas


def _record_speed(system: str, report: Report, result: Result) -> None:
    result.add("requests/s", system, _SUMMARY, report.summary["request_throughput"]["avg"])
    for name in ("p50", "p90"):
        result.add(f"TTFT {name}, s", system, _SUMMARY, report.summary["time_to_first_token"][name] / 1e3)


def _record_hits(system: str, report: Report, replicas: Sequence[VllmServer], result: Result) -> None:
    def total(name: str, **labels: str) -> float:
        return sum(replica.metric(name, **labels) for replica in replicas)

    prompt_tokens = sum(request.prompt_tokens for request in report.requests)
    hits = {row: total("prompt_tokens_cached_by_source_total", source=name) for row, name in _SOURCES.items()}
    for row, tokens in hits.items():
        result.add(row, system, _HITS, 100 * tokens / prompt_tokens)
    cached = total("prompt_tokens_cached_total")
    require(
        sum(hits.values()) == cached, f"{system}: vLLM's hits {hits} do not add up to {cached:.0f} tokens"
    )
    require(system == _BASELINE or hits["drive"] > 0, f"{system} restored nothing")
    computed = (prompt_tokens - cached) / len(report.requests)
    result.add("computed prompt tokens per request", system, _SUMMARY, computed)
    for operation in ("load", "store"):
        failed = total(f"akv_{operation}_failed_blocks_total")
        require(not failed, f"{system} failed to {operation} {failed:.0f} blocks; is the machine overloaded?")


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
