"""Throughput and eviction policy of the gateway's read cache."""

from __future__ import annotations

import os
import time
from itertools import count, cycle, islice, product

from akv_client import Client

from bench.measure import LruCache, format_size
from bench.options import Options
from bench.results import Result, require
from controlplane.local import LocalCluster
from controlplane.replay.replayer import unlimited_cache_hits
from dataplane._native import read_cache_hits

_SHAPES = ((64 << 10, 1), (64 << 10, 32), (2 << 20, 32))
_POLICY_CAPACITIES = (256, 1024, 4096, 16384)
_SCAN_INTERVAL, _SCAN_BLOCKS = 100, 2000


def run(options: Options, result: Result) -> None:
    """Throughput of GETs that hit the gateway's read cache."""
    seconds, working_set = (0.1, 64 << 20) if options.quick else (1.0, 512 << 20)
    result.conditions = {"working_set_bytes": working_set, "seconds_per_sample": seconds}
    with LocalCluster(capacity=4 * working_set) as cluster, cluster.gateway.connect(timeout=60.0) as client:
        for size, batch in _SHAPES:
            batches = [[os.urandom(32) for _ in range(batch)] for _ in range(working_set // (size * batch))]
            for keys in batches:
                client.put(keys, [key * (size // 32) for key in keys])
            memories = {
                "region": client.allocate(size * batch).view,
                "buffers": memoryview(bytearray(size * batch)),
            }
            for _, (path, memory) in product(range(options.repeats), memories.items()):
                buffers = [memory[index * size : (index + 1) * size] for index in range(batch)]
                for keys in batches:  # Fills the cache on the first pass, and verifies it on later ones.
                    client.get(keys, buffers)
                    require(bytes(memory) == b"".join(key * (size // 32) for key in keys), "wrong block")
                rate = _blocks_per_second(client, batches, buffers, seconds)
                result.add(f"GET {format_size(size)} x{batch}", path, "GB/s", rate * size / 1e9)


def _blocks_per_second(
    client: Client, batches: list[list[bytes]], buffers: list[memoryview], seconds: float
) -> float:
    hits_before, blocks, pending = client.stats()["cache_hits"], 0, cycle(batches)
    started = time.perf_counter()
    while (elapsed := time.perf_counter() - started) < seconds:
        blocks += len(client.get(next(pending), buffers))
    require(client.stats()["cache_hits"] - hits_before == blocks, "some GETs missed the read cache")
    return blocks / elapsed


def run_policy(options: Options, result: Result) -> None:
    """Simulated hit ratio of the read cache's S3-FIFO and of LRU, with and without periodic scans."""
    name, prompts = options.load_trace()
    result.conditions = {"trace": name, "scan_interval_requests": _SCAN_INTERVAL, "scan_blocks": _SCAN_BLOCKS}
    prefixes = [keys[:hits] for keys, hits in zip(prompts, unlimited_cache_hits(prompts), strict=True)]
    for suffix, scan_blocks in (("", 0), (", with scans", _SCAN_BLOCKS)):
        reads, unused_ids = list[int](), count(1 << 62)
        for number, keys in enumerate(prefixes, start=1):
            reads += (int.from_bytes(key[:7]) for key in keys)
            if number % _SCAN_INTERVAL == 0:
                reads += islice(unused_ids, scan_blocks)
        for capacity in _POLICY_CAPACITIES:
            hits = {
                "S3-FIFO": read_cache_hits(reads, capacity),
                "LRU": sum(map(LruCache(capacity).access, reads)),
            }
            for policy, total in hits.items():
                result.add(f"{capacity} blocks", policy + suffix, "% hits", 100 * total / len(reads))
