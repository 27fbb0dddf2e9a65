"""Throughput of the gateway's read cache."""

from __future__ import annotations

import os
import time
from itertools import cycle, product

from akv_client import Client

from bench.measure import format_size
from bench.options import Options
from bench.results import Result, require
from controlplane.local import LocalCluster

_SHAPES = ((64 << 10, 1), (64 << 10, 32), (2 << 20, 32))


def run(options: Options, result: Result) -> None:
    """Throughput of GETs that hit the gateway's read cache."""
    seconds, working_set = (0.1, 64 << 20) if options.quick else (1.0, 512 << 20)
    result.conditions = {"working_set_bytes": working_set, "seconds_per_sample": seconds}
    settings = {"read_cache_ttl_ms": 3_600_000}  # An expiry would mix reads from the card into a sample.
    with (
        LocalCluster(capacity=4 * working_set, settings=settings) as cluster,
        cluster.gateway.connect(timeout=60.0) as client,
    ):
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
