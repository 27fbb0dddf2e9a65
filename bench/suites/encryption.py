"""The throughput cost of an encrypted namespace."""

from __future__ import annotations

import os
import tempfile
import time
from contextlib import ExitStack
from itertools import product

from akv_client import Client, Status

from bench.measure import format_size, shuffled
from bench.options import Options
from bench.results import Result, require
from controlplane.local import LocalCluster

_NAMESPACES = {"plain": {"encrypt": False}, "encrypted": {"encrypt": True}}
_BATCH = 32


def run(options: Options, result: Result) -> None:
    """PUT and GET throughput of one worker with and without encryption."""
    sizes, sample_bytes = options.sizes or (256 << 10, 2 << 20), (64 if options.quick else 512) << 20
    result.conditions = {"bytes_per_sample": sample_bytes, "cards": 1}
    secret = os.urandom(32)
    with ExitStack() as stack:
        secrets = stack.enter_context(tempfile.NamedTemporaryFile("w", buffering=1))
        secrets.writelines(f'{name}: "{secret.hex()}"\n' for name in _NAMESPACES)
        settings = {"namespace_secrets": secrets.name, "namespaces": _NAMESPACES}
        gateway = stack.enter_context(LocalCluster(capacity=4 * sample_bytes, settings=settings)).gateway
        clients = {
            name: stack.enter_context(gateway.connect(name, secret=secret, timeout=60.0))
            for name in _NAMESPACES
        }
        memory = {name: client.allocate(max(sizes) * _BATCH).view for name, client in clients.items()}
        # Repeat -1 is a warm-up.
        for repeat, size in product(range(-1, options.repeats), sizes):
            for name in shuffled(clients, repeat, size):
                calls = max(1, sample_bytes // (size * _BATCH))
                rates = _sample(clients[name], memory[name][: size * _BATCH], size, calls)
                for operation in rates if repeat >= 0 else ():
                    result.add(f"{operation} {format_size(size)} x{_BATCH}", name, "GB/s", rates[operation])


def _sample(client: Client, memory: memoryview, size: int, calls: int) -> dict[str, float]:
    """Return GB/s by operation, and leave the card empty."""
    data = os.urandom(size * _BATCH)
    memory[:] = data
    buffers = [memory[start : start + size] for start in range(0, len(data), size)]
    batches = [[os.urandom(32) for _ in buffers] for _ in range(calls)]
    started = time.perf_counter()
    statuses = {status for keys in batches for status in client.put(keys, buffers)}
    put_seconds = time.perf_counter() - started
    memory[:] = bytes(len(data))
    started = time.perf_counter()
    statuses |= {block.status for keys in batches for block in client.get(keys, buffers)}
    get_seconds = time.perf_counter() - started
    require(statuses == {Status.OK} and bytes(memory) == data, "a block was missing or wrong")
    client.delete([key for keys in batches for key in keys])
    gigabytes = calls * len(data) / 1e9
    return {"PUT": gigabytes / put_seconds, "GET": gigabytes / get_seconds}
