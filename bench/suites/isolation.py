"""Isolation of healthy cards from failing ones."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import cycle

from akv_client import Client, Status

from akvcli.local import LocalCard, LocalCluster, LocalGateway
from bench.measure import percentile
from bench.options import Options
from bench.results import Result, require

READS_PER_SECOND = 1000
_BLOCK_BYTES = 64 << 10
_BACKGROUND_PAUSE = 0.02
_SETTINGS = {"io_timeout_ms": 500}
# The gateway backs off from a card that fails within 10 s of connecting, so each repeat waits longer than 10
# s.
_SETTLE_SECONDS = 11.0


def run(options: Options, result: Result) -> None:
    """GET latency on two healthy cards while a third hangs and a fourth keeps dropping its connection."""
    reads = 200 if options.quick else 5000
    # A quick run is too short for the hung card to time out, so only a busy machine could cause a timeout.
    settings = _SETTINGS | {"io_timeout_ms": 30_000} if options.quick else _SETTINGS
    result.conditions = {"block_bytes": _BLOCK_BYTES, "reads_per_second": READS_PER_SECOND, **settings}
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(cards=4, settings=settings))
        client = stack.enter_context(cluster.gateway.connect(timeout=60.0))
        keys = _store_blocks(cluster, client)
        *healthy, hung, flapping = cluster.cards
        for card in (hung, flapping):
            stack.enter_context(_background_reads(cluster.gateway, keys[card]))
        healthy_keys = cycle(key for card in healthy for key in keys[card])
        buffer = client.allocate(_BLOCK_BYTES).view

        def read() -> None:
            require(
                client.get([next(healthy_keys)], [buffer])[0].status == Status.OK, "a healthy card missed"
            )

        def sample(case: str) -> None:
            latencies = open_loop_latencies(read, reads)
            for column, percent in (("p50", 50), ("p99", 99), ("max", 100)):
                result.add(case, column, "GET latency, µs", 1e6 * percentile(latencies, percent))

        for _ in range(options.repeats):
            time.sleep(0 if options.quick else _SETTLE_SECONDS)
            sample("no faults")
            flapping.control("fault io drop")
            hung.suspend()
            sample("one card hangs, one flaps")
            hung.resume()
            flapping.control("fault clear")
            cluster.wait_active()
    # A median over repeats would hide a single stall.
    for case, columns in result.samples["GET latency, µs"].items():
        result.add(case, "max of all repeats", "GET latency, µs", max(columns["max"]))


def open_loop_latencies(
    read: Callable[[], None],
    count: int,
    clock: Callable[[], float] = time.perf_counter,
    sleep: Callable[[float], None] = time.sleep,
) -> list[float]:
    """Return each GET's latency in seconds from its scheduled start, which avoids coordinated omission."""
    started, latencies = clock(), []
    for number in range(count):
        due = started + number / READS_PER_SECOND
        sleep(max(0.0, due - clock()))
        read()
        latencies.append(clock() - due)
    return latencies


def _store_blocks(cluster: LocalCluster, client: Client) -> dict[LocalCard, list[bytes]]:
    keys: dict[LocalCard, list[bytes]] = {card: [] for card in cluster.cards}
    for _ in range(256):
        key = os.urandom(32)
        require(client.put([key], [bytes(_BLOCK_BYTES)]) == [Status.OK], "a block was not stored")
        card = next(card for card in keys if card.stats()["keys"] > len(keys[card]))
        keys[card].append(key)
    return keys


@contextmanager
def _background_reads(gateway: LocalGateway, keys: list[bytes]) -> Iterator[None]:
    stopping, pending = threading.Event(), cycle(keys)

    def read(client: Client) -> None:
        while not stopping.wait(_BACKGROUND_PAUSE):
            client.get([next(pending)], [bytearray(_BLOCK_BYTES)])

    with gateway.connect(timeout=1.0) as client, ThreadPoolExecutor(1) as pool:
        reader = pool.submit(read, client)
        try:
            yield
        finally:
            stopping.set()
        reader.result()
