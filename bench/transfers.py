"""Times a client's PUTs and GETs of whole batches, for the benchmarks of encryption."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from akv_client import Client, Status

from bench.measure import cpu_seconds
from bench.results import require

BATCH = 32

# Wall-clock and CPU seconds, by operation.
Seconds = dict[str, tuple[float, float]]


def time_transfers(client: Client, pids: Sequence[int], memory: memoryview, size: int, calls: int) -> Seconds:
    """Store and read `calls` batches, and leave the card empty. The CPU time is that of `pids`."""
    data = os.urandom(size * BATCH)
    memory[:] = data
    buffers = [memory[start : start + size] for start in range(0, len(data), size)]
    batches = [[os.urandom(32) for _ in buffers] for _ in range(calls)]
    seconds: Seconds = {}
    with _timed(seconds, "PUT", pids):
        statuses = {status for keys in batches for status in client.put(keys, buffers)}
    memory[:] = bytes(len(data))
    with _timed(seconds, "GET", pids):
        statuses |= {block.status for keys in batches for block in client.get(keys, buffers)}
    require(statuses == {Status.OK} and bytes(memory) == data, "a block was missing or wrong")
    client.delete([key for keys in batches for key in keys])
    return seconds


@contextmanager
def _timed(seconds: Seconds, operation: str, pids: Sequence[int]) -> Iterator[None]:
    started = time.perf_counter()
    used = sum(map(cpu_seconds, pids))
    yield
    seconds[operation] = time.perf_counter() - started, sum(map(cpu_seconds, pids)) - used
