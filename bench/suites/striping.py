"""The part of the benchmark `drive` that stripes one card over 1, 2, 4 and 8 throttled drives.

The drives are slow enough to be the bottleneck even on two cores. They use up to 4 GiB of memory.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import product

from akv_client.connector_options import ConnectorOptions
from akv_client.transfer.block_store import BlockStore

from bench.dialog import Dialog
from bench.drives import ThrottledCluster, throttled_drives, unavailable_reason
from bench.measure import cpu_seconds, format_size
from bench.options import Options
from bench.read_paths import expect_local_gets
from bench.results import Result, describe_machine, require

RATE = "MB/s"
SHARE = "share of all drives"
RESTART = "restart on throttled drives, s"
UNTIL_READY = "until it listens"
TARGETS = {"restore": 0.85, "store": 0.7}  # Fractions of the drives' total bandwidth.

_DRIVE_BYTES_PER_S = 25_000_000
_DRIVE_IOPS = 200
_CAPACITY = 512 << 20  # Bytes per drive.
_LABEL_BYTES = 4 << 20
# A block of 16 tokens of Llama-70B, whole and as one of eight shards.
_VALUE_SIZES = (5 << 20, 640 << 10)
_SMALL_VALUE = 16 << 10
# This option makes the segments small, so that their number dominates the restart time, as on a large drive.
_SMALL_SEGMENTS = "--max-value=64K"


def measure(options: Options, result: Result) -> None:
    """Measure one dialog's throughput and the card's restart time, for each number of drives."""
    if reason := unavailable_reason():
        print(f"Skipping the striped card, because {reason}")
        return
    seconds = 0.5 if options.quick else 3
    small_values = 1000 if options.quick else 20_000
    result.conditions["throttled"] = {
        "drive_bytes_per_s": _DRIVE_BYTES_PER_S,
        "drive_iops": _DRIVE_IOPS,
        "drive_capacity": _CAPACITY,
        "seconds": seconds,
        "small_values_per_drive": small_values,
        "machine": describe_machine(),
    }
    for _, count in product(range(options.repeats), (2,) if options.quick else (1, 2, 4, 8)):
        _measure_transfers(result, count, seconds)
        _measure_restart(result, count, small_values)


@contextmanager
def _striped_card(count: int, *card_options: str) -> Iterator[tuple[ThrottledCluster, BlockStore]]:
    with (
        throttled_drives(count, _CAPACITY + _LABEL_BYTES) as drives,
        ThrottledCluster(drives, _CAPACITY, card_options) as cluster,
        closing(BlockStore(ConnectorOptions(str(cluster.gateway.socket)))) as store,
    ):
        cluster.wait_until(lambda: store.available, "the client to connect")
        yield cluster, store


def _measure_transfers(result: Result, count: int, seconds: float) -> None:
    all_drives = count * _DRIVE_BYTES_PER_S
    with _striped_card(count) as (cluster, store):
        memory = store.client.allocate(round(seconds * all_drives)).view
        for state in ("empty", "full"):
            if state == "full":
                cluster.drives.limit()
                for _ in range(round(1.25 * count * _CAPACITY / len(memory))):
                    Dialog(store, memory, _VALUE_SIZES[0]).store()
                require(cluster.cards[0].stats()["evictions"] > 0, "the card is not full")
            cluster.drives.limit(bytes_per_s=_DRIVE_BYTES_PER_S)
            for value_size in _VALUE_SIZES:
                dialog = Dialog(store, memory, value_size)
                rates = {"store": dialog.size / dialog.store()}
                with expect_local_gets(cluster.gateway, len(dialog.keys)):
                    rates["restore"] = dialog.size / dialog.restore()
                for name, rate in rates.items():
                    case = f"{name} {format_size(value_size)}, {state} card"
                    result.add(case, _column(count), RATE, rate / 1e6)
                    result.add(case, _column(count), SHARE, rate / all_drives)


def _measure_restart(result: Result, count: int, values_per_drive: int) -> None:
    with _striped_card(count, _SMALL_SEGMENTS) as (cluster, store):
        [card] = cluster.cards
        memory = store.client.allocate(values_per_drive * _SMALL_VALUE // 10).view
        for _ in range(10 * count):
            Dialog(store, memory, _SMALL_VALUE).store()
        card.stop()
        cluster.drives.limit(iops=_DRIVE_IOPS)
        started = time.perf_counter()
        card.start()
        result.add(UNTIL_READY, _column(count), RESTART, time.perf_counter() - started)
        result.add("CPU time", _column(count), RESTART, cpu_seconds(card.pid))
        require(card.stats()["keys"] == count * values_per_drive, "the card lost keys in a restart")


def _column(count: int) -> str:
    return "1 drive" if count == 1 else f"{count} drives"
