"""Multi-turn conversations on two real vLLM replicas: no shared cache, vLLM's filesystem tier, and akv."""

from __future__ import annotations

import itertools
import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Any

from akvcli.local import LocalCluster
from bench.options import Options
from bench.results import REPO_ROOT, Result, require
from bench.vllm.aiperf import WHEELS, LoadGenerator, Report, Workload
from bench.vllm.server import (
    SMOLLM2,
    SMOLLM2_TOKEN_BYTES,
    VllmServer,
    behind_cpu_tier,
    connector_config,
    fs_tier_config,
)

TTFT, THROUGHPUT, HITS = "TTFT, ms", "throughput", "hits, % of prompt tokens"
REQUEST_RATE = "requests/s"
PERCENTILES = ("p50", "p90", "p99")
# Rows of the table of hits, and the `source` label of vLLM's metric for each.
LOCAL_SOURCES = {"local: prefix cache": "device", "local: host memory": "host"}
EXTERNAL = "external"

_BASELINE, _FS_TIER, _AKV = "no external cache", "vLLM fs tier", "akv"
_REPLICAS, _CARDS, _CARD_BYTES = 2, 4, 1 << 30
_LOG_DIR = REPO_ROOT / "build/bench/serving"
# The number of conversations is odd. With an even number, round-robin routing would tend to keep each
# conversation on one replica.
_FULL = Workload(conversations=13, turns=8, shared_tokens=256, document_tokens=512)
_QUICK = Workload(conversations=9, turns=2, shared_tokens=128, document_tokens=384)

_Configs = Sequence[dict[str, Any] | None]


def run(options: Options, result: Result) -> None:
    """Conversations on two vLLM replicas on CPU: no external cache, vLLM's filesystem tier and akv.

    Each system gets new replicas and empty caches, and runs once whatever `--repeats` is.
    """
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
        "cards": _CARDS,
        **asdict(workload),
    }
    for number, (system, start_storage) in enumerate(_SYSTEMS.items(), 1):
        logs = _LOG_DIR / system.replace(" ", "-")
        shutil.rmtree(logs, ignore_errors=True)
        print(f"[{number}/{len(_SYSTEMS)}] {system}: starting the replicas; logs are in {logs}", flush=True)
        with ExitStack() as stack:
            replicas = _start_replicas(stack, start_storage(stack, cache_bytes), cache_bytes, threads, logs)
            report = generator.run(workload, SMOLLM2, replicas, logs)
            _record_speed(system, report, result)
            _record_hits(system, report, replicas, result)
            _record_workload(system, report, workload, cache_bytes, result)


def _start_fs_tier(stack: ExitStack, pool_bytes: int) -> _Configs:
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="akv-")))
    # akv stores the KV of replies by default, so the filesystem tier is configured to match.
    return [
        stack.enter_context(fs_tier_config(folder, pool_bytes, offload_prompt_only=False))
        for _ in range(_REPLICAS)
    ]


def _start_akv(stack: ExitStack, pool_bytes: int) -> _Configs:
    cluster = stack.enter_context(LocalCluster(cards=0, gateways=_REPLICAS))
    for _ in range(_CARDS):
        # The cards use direct I/O, because the filesystem tier also bypasses the page cache.
        cluster.add_card(_CARD_BYTES, persistent=True, options=["--direct"])
    cluster.wait_active()
    connectors = (connector_config(socket=each.socket) for each in cluster.gateways)
    return [behind_cpu_tier(akv, pool_bytes) for akv in connectors]


# Each function starts a system's storage and returns one `--kv-transfer-config` per replica.
_SYSTEMS: dict[str, Callable[[ExitStack, int], _Configs]] = {
    _BASELINE: lambda *_: [None] * _REPLICAS,
    _FS_TIER: _start_fs_tier,
    _AKV: _start_akv,
}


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
    for name in PERCENTILES:
        result.add(name, system, TTFT, report.summary["time_to_first_token"][name])
    for request in report.requests:
        result.add(f"p50 of {'later' if request.turn else 'first'} turns", system, TTFT, request.ttft_ms)
    result.add(REQUEST_RATE, system, THROUGHPUT, report.summary["request_throughput"]["avg"])
    result.add("output tokens/s", system, THROUGHPUT, report.summary["output_token_throughput"]["avg"])


def _record_hits(system: str, report: Report, replicas: Sequence[VllmServer], result: Result) -> None:
    def total(name: str, **labels: str) -> float:
        return sum(replica.metric(name, **labels) for replica in replicas)

    prompt_tokens = sum(request.prompt_tokens for request in report.requests)
    sources = LOCAL_SOURCES | {EXTERNAL: "disk"}
    hits = {row: total("prompt_tokens_cached_by_source_total", source=name) for row, name in sources.items()}
    for row, tokens in hits.items():
        result.add(row, system, HITS, 100 * tokens / prompt_tokens)
    cached = total("prompt_tokens_cached_total")
    require(
        sum(hits.values()) == cached, f"{system}: vLLM's hits {hits} do not add up to {cached:.0f} tokens"
    )
    require(system == _BASELINE or hits[EXTERNAL] > 0, f"{system} restored nothing")
    for operation in ("load", "store"):
        failed = total(f"akv_{operation}_failed_blocks_total")
        require(not failed, f"{system} failed to {operation} {failed:.0f} blocks; is the machine overloaded?")


def _record_workload(
    system: str, report: Report, workload: Workload, cache_bytes: int, result: Result
) -> None:
    """Record the workload as the replicas saw it, and fail if the workload does not need a shared cache."""
    unshared = sum(turns[-1].prompt_tokens - workload.shared_tokens for turns in report.conversations)
    working_set = (workload.shared_tokens + unshared) * SMOLLM2_TOKEN_BYTES
    own_caches = _REPLICAS * cache_bytes * (1 if system == _BASELINE else 2)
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
        "both replicas' own caches, MiB": own_caches / 2**20,
        "later turns that changed replica, %": 100 * sum(moves) / len(moves),
    }.items():
        result.add(row, system, "workload", value)
