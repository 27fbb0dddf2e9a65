"""The cost of authenticated and encrypted namespaces."""

from __future__ import annotations

import os
import tempfile
from contextlib import ExitStack
from itertools import product

from akv.cli.local import LocalCluster
from bench.measure import format_size, shuffled
from bench.options import Options
from bench.results import Result
from bench.transfers import BATCH, time_transfers

_NAMESPACES = {"authenticated": {"encrypt": False}, "encrypted": {"encrypt": True}}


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
        memory = {name: client.allocate(max(sizes) * BATCH).view for name, client in clients.items()}
        # Repeat -1 is a warm-up.
        for repeat, size in product(range(-1, options.repeats), sizes):
            for name in shuffled(clients, repeat, size):
                calls = max(1, sample_bytes // (size * BATCH))
                pid = gateways[name].dataplane.pid
                seconds = time_transfers(clients[name], [pid], memory[name][: size * BATCH], size, calls)
                gigabytes = calls * size * BATCH / 1e9
                for operation, (wall, cpu) in seconds.items() if repeat >= 0 else ():
                    row = f"{operation} {format_size(size)} x{BATCH}"
                    result.add(row, name, "GB/s", gigabytes / wall)
                    result.add(row, name, "dataplane CPU s/GB", cpu / gigabytes)
