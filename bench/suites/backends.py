"""Throughput of the storage backends on the same cards.

The round trip is emulated by cards that delay every command by 1 ms. The delay fills the gateway's in-flight
window as a long link would, but not TCP's window. A prompt is stored on one card, so each call uses only one
of the cards.
"""

from __future__ import annotations

import os
import time
from contextlib import ExitStack
from itertools import product

from akv_client import Client, Status

from akvcli.local import LocalCluster
from bench.measure import cpu_seconds, shuffled
from bench.options import Options
from bench.results import Result, require
from dataplane._native import BACKENDS

_BATCH = 32
_CALLS = 8


class _Workload:
    """Stores and reads prompts through one gateway, from registered memory."""

    def __init__(self, client: Client, dataplane_pid: int, size: int) -> None:
        self._client = client
        self._pid = dataplane_pid
        self._source, self._destination = (client.allocate(_BATCH * size).view for _ in range(2))
        self._source[:] = os.urandom(len(self._source))
        self._blocks = [slice(start, start + size) for start in range(0, _BATCH * size, size)]

    def sample(self) -> dict[str, tuple[float, float]]:
        """Return GB/s and the dataplane's CPU s/GB by operation."""
        prompts = [[os.urandom(32) for _ in range(_BATCH)] for _ in range(_CALLS)]
        gigabytes = _CALLS * len(self._source) / 1e9
        self._destination[:] = bytes(len(self._destination))
        rates = {}
        for operation, call in (("PUT", self._put), ("GET", self._get)):
            cpu, start = cpu_seconds(self._pid), time.perf_counter()
            for keys in prompts:
                require(set(call(keys)) == {Status.OK}, f"a {operation} failed")
            rates[operation] = (
                gigabytes / (time.perf_counter() - start),
                (cpu_seconds(self._pid) - cpu) / gigabytes,
            )
        require(bytes(self._source) == bytes(self._destination), "a GET returned wrong blocks")
        for keys in prompts:
            self._client.delete(keys)
        return rates

    def _put(self, keys: list[bytes]) -> list[Status]:
        return self._client.put(keys, [self._source[block] for block in self._blocks])

    def _get(self, keys: list[bytes]) -> list[Status]:
        return [
            got.status for got in self._client.get(keys, [self._destination[block] for block in self._blocks])
        ]


def run(options: Options, result: Result) -> None:
    """Throughput of kv-nvme and kv-spdk at 2 MiB x 32, with 4 and 8 cards and a 0 or 1 ms round trip."""
    size = (16 << 10) if options.quick else (2 << 20)
    backends = options.systems or BACKENDS
    result.conditions = {"block_bytes": size, "batch": _BATCH, "calls": _CALLS}
    for cards, delay_ms in [(2, 1)] if options.quick else product((4, 8), (0, 1)):
        label = f"{cards} cards, +{delay_ms} ms"
        print(f"Measuring {label}", flush=True)
        with ExitStack() as stack:
            workloads = _start(stack, backends, cards, delay_ms, size)
            for repeat in range(options.repeats):
                _record(
                    {name: workloads[name].sample() for name in shuffled(backends, repeat)}, label, result
                )


def _start(
    stack: ExitStack, backends: list[str], cards: int, delay_ms: int, size: int
) -> dict[str, _Workload]:
    cluster = stack.enter_context(LocalCluster(cards=cards, capacity=1 << 30, gateways=0))
    for card in cluster.cards if delay_ms else []:
        card.control(f"fault any delay ms={delay_ms}")
    workloads = {}
    for name in backends:
        gateway = cluster.add_gateway(storage_backend=name)
        cluster.wait_active()
        workloads[name] = _Workload(
            stack.enter_context(gateway.connect(timeout=60)), gateway.dataplane.pid, size
        )
        workloads[name].sample()  # Warms up the connections and the cards' memory.
    return workloads


def _record(samples: dict[str, dict[str, tuple[float, float]]], label: str, result: Result) -> None:
    for operation, name in product(("PUT", "GET"), sorted(samples)):
        case = f"{operation}, {label}"
        rate, cpu = samples[name][operation]
        result.add(case, name, "GB/s", rate)
        result.add(case, name, "dataplane CPU s/GB", cpu)
        if name != "kv-nvme" and "kv-nvme" in samples:
            result.add(case, name, "relative to kv-nvme", rate / samples["kv-nvme"][operation][0])
