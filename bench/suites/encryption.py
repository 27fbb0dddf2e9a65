"""The cost of authenticated and encrypted namespaces."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import product

from akv_client import Client, Status

from akv.cli.local import LocalCluster
from bench.measure import cpu_seconds, format_size, shuffled
from bench.options import Options
from bench.results import Result, require

_NAMESPACES = {"authenticated": {"encrypt": False}, "encrypted": {"encrypt": True}}
_BATCH = 32

# Wall-clock and CPU seconds, by operation.
_Seconds = dict[str, tuple[float, float]]


def run(options: Options, result: Result) -> None:
    """PUT and GET throughput and CPU time of one worker: plain, authenticated and encrypted."""
    sizes, sample_bytes = options.sizes or (256 << 10, 2 << 20), (64 if options.quick else 512) << 20
    result.conditions = {"bytes_per_sample": sample_bytes, "cards": 1}
    secret = os.urandom(32)
    with ExitStack() as stack:
        secrets = stack.enter_context(tempfile.NamedTemporaryFile("w", buffering=1))
        secrets.writelines(f'{name}: "{secret.hex()}"\n' for name in _NAMESPACES)
        settings = {"namespace_secrets": secrets.name, "namespaces": _NAMESPACES}
        cluster = stack.enter_context(LocalCluster(capacity=4 * sample_bytes))
        # A gateway with namespace secrets refuses plain namespaces, so two gateways are needed.
        gateways = {"plain": cluster.gateway} | dict.fromkeys(_NAMESPACES, cluster.add_gateway(**settings))
        cluster.wait_active()
        clients = {
            name: stack.enter_context(
                gateway.connect(name, secret=secret if name in _NAMESPACES else None, timeout=60.0)
            )
            for name, gateway in gateways.items()
        }
        memory = {name: client.allocate(max(sizes) * _BATCH).view for name, client in clients.items()}
        # Repeat -1 is a warm-up.
        for repeat, size in product(range(-1, options.repeats), sizes):
            for name in shuffled(clients, repeat, size):
                calls = max(1, sample_bytes // (size * _BATCH))
                pid = gateways[name].dataplane.pid
                seconds = _sample(clients[name], pid, memory[name][: size * _BATCH], size, calls)
                gigabytes = calls * size * _BATCH / 1e9
                for operation, (wall, cpu) in seconds.items() if repeat >= 0 else ():
                    row = f"{operation} {format_size(size)} x{_BATCH}"
                    result.add(row, name, "GB/s", gigabytes / wall)
                    result.add(row, name, "dataplane CPU s/GB", cpu / gigabytes)


@contextmanager
def _timed(seconds: _Seconds, operation: str, pid: int) -> Iterator[None]:
    started, used = time.perf_counter(), cpu_seconds(pid)
    yield
    seconds[operation] = time.perf_counter() - started, cpu_seconds(pid) - used


def _sample(client: Client, pid: int, memory: memoryview, size: int, calls: int) -> _Seconds:
    """Store and read `calls` batches, and leave the card empty."""
    data = os.urandom(size * _BATCH)
    memory[:] = data
    buffers = [memory[start : start + size] for start in range(0, len(data), size)]
    batches = [[os.urandom(32) for _ in buffers] for _ in range(calls)]
    seconds: _Seconds = {}
    with _timed(seconds, "PUT", pid):
        statuses = {status for keys in batches for status in client.put(keys, buffers)}
    memory[:] = bytes(len(data))
    with _timed(seconds, "GET", pid):
        statuses |= {block.status for keys in batches for block in client.get(keys, buffers)}
    require(statuses == {Status.OK} and bytes(memory) == data, "a block was missing or wrong")
    client.delete([key for keys in batches for key in keys])
    return seconds
