"""Compares a file-backed software card with fio on the same file system, and times the card's restart.

The files are created in $TMPDIR and take 32 GiB. The card is full and stores only new keys, as in production.
It is measured over loopback NVMe/TCP, so it shares the cores with its client and with the network stack.
"""

from __future__ import annotations

import json
import shutil
import tempfile
import time
from itertools import product
from pathlib import Path
from typing import Any

from akvcli.local.card import LocalCard
from bench.measure import cpu_seconds, format_size, shuffled
from bench.options import Options
from bench.peers.install import run_command
from bench.results import Result, require
from bench.suites import striping
from controlplane.base.programs import find_program

# Block size and queue depth. A connection has at most 16 MiB of commands in progress.
_SHAPES = ((256 << 10, 32), (2 << 20, 8))
_FILL_BLOCK = 2 << 20
_SMALL_VALUE = 128


def run(options: Options, result: Result) -> None:
    """Throughput of a --direct file card and of fio, restarts, and one card on 1 to 8 throttled drives."""
    require(shutil.which("fio") is not None, "fio is not installed; run `apt-get install fio`")
    with tempfile.TemporaryDirectory(prefix="akv-drive-") as directory:
        _measure_throughput(options, result, Path(directory))
    with tempfile.TemporaryDirectory(prefix="akv-drive-") as directory:
        _measure_restart(options, result, Path(directory))
    if not result.partial:
        striping.measure(options, result)


class _Fio:
    """Sequential direct I/O on a file that has been written once, so that no block needs allocating."""

    def __init__(self, file: Path, capacity: int) -> None:
        self._file = file
        self._capacity = capacity
        self._run("write", _FILL_BLOCK, 8, capacity)

    def sample(self, size: int, depth: int, seconds: float) -> dict[str, float]:
        """Write, read the same data, and return GB/s by operation."""
        timed = ("--time_based", f"--runtime={round(seconds * 1000)}ms")
        write = self._run("write", size, depth, self._capacity, *timed)
        read = self._run("read", size, depth, min(write["io_bytes"], self._capacity // 2), *timed)
        return {"write": write["bw_bytes"] / 1e9, "read": read["bw_bytes"] / 1e9}

    def _run(self, operation: str, size: int, depth: int, span: int, *extra: str) -> Any:
        output = run_command(
            *("fio", "--name=drive", f"--filename={self._file}", "--direct=1", "--ioengine=libaio"),
            *(f"--rw={operation}", f"--bs={size}", f"--iodepth={depth}", f"--size={span}", *extra),
            "--output-format=json",
        )
        return json.loads(output)["jobs"][0][operation]


class _Card:
    """The workload of `_Fio`, on a card that has been filled once."""

    def __init__(self, card: LocalCard) -> None:
        self._card = card
        self._unused = card.capacity // _FILL_BLOCK  # the first key that was never stored
        self.cpu_per_gb: dict[str, float] = {}  # CPU seconds per GB in the last sample, by operation
        _fill(card, _FILL_BLOCK, self._unused)

    def sample(self, size: int, depth: int, seconds: float) -> dict[str, float]:
        """Write, read the same data, and return GB/s by operation."""
        first = self._unused
        write = self._run("write", size, depth, seconds, range(first, first + (1 << 32)))
        self._unused += write["ios"]
        kept = min(write["ios"], self._card.capacity // 2 // size)
        read = self._run("read", size, depth, seconds, range(self._unused - kept, self._unused))
        return {"write": write["gb_per_s"], "read": read["gb_per_s"]}

    def _run(self, operation: str, size: int, depth: int, seconds: float, keys: range) -> Any:
        cpu = cpu_seconds(self._card.pid)
        report = _loadgen(
            self._card,
            *("--op", operation, "--io-size", size, "--qd", depth, "--seconds", seconds, "--no-fill"),
            *("--offset", keys.start * size, "--span", len(keys) * size, "--max-inflight", 0),
        )
        self.cpu_per_gb[operation] = (cpu_seconds(self._card.pid) - cpu) / (report["ios"] * size / 1e9)
        return report


def _measure_throughput(options: Options, result: Result, directory: Path) -> None:
    capacity = (64 << 20) if options.quick else (16 << 30)
    seconds = 0.1 if options.quick else 3
    shapes = list(_SHAPES[:1] if options.quick else _SHAPES)
    if options.sizes or options.batches:
        shapes = list(product(options.sizes or [256 << 10], options.batches or [32]))
    with _make_card(directory, capacity, "--direct") as process:
        result.conditions |= {"capacity": capacity, "seconds": seconds, "io": process.stats()["io_engine"]}
        card = _Card(process)
        systems: dict[str, _Fio | _Card] = {"fio": _Fio(directory / "fio.data", capacity), "card": card}
        for repeat, (size, depth) in product(range(options.repeats), shapes):
            rates = {
                name: systems[name].sample(size, depth, seconds) for name in shuffled(systems, repeat, size)
            }
            for operation in ("read", "write"):
                case = f"{operation} {format_size(size)} x{depth}"
                for name in systems:
                    result.add(case, name, "GB/s", rates[name][operation])
                result.add(
                    case, "card", "relative to fio", rates["card"][operation] / rates["fio"][operation]
                )
                result.add(case, "card", "CPU s/GB", card.cpu_per_gb[operation])


def _measure_restart(options: Options, result: Result, directory: Path) -> None:
    keys = 3000 if options.quick else 3_000_000
    with _make_card(directory, keys * 400, "--max-keys", str(keys * 4 // 3)) as card:
        _fill(card, _SMALL_VALUE, keys)
        for _ in range(options.repeats):
            card.stop()
            start = time.perf_counter()
            card.start()
            result.add(f"{keys:,} keys", "until it listens", "restart, s", time.perf_counter() - start)
            result.add(f"{keys:,} keys", "CPU time", "restart, s", cpu_seconds(card.pid))
            require(card.stats()["keys"] == keys, "the card lost keys in a restart")


def _make_card(directory: Path, capacity: int, *options: str) -> LocalCard:
    return LocalCard(
        "DRIVE",
        device="xdp0",
        address="127.0.0.1",
        capacity=capacity,
        state_dir=directory,
        log_file=directory / "card.log",
        file=directory / "card.data",
        options=options,
    )


def _fill(card: LocalCard, size: int, keys: int) -> None:
    """Store keys 0 to `keys` - 1."""
    _loadgen(card, "--op", "write", "--io-size", size, "--span", keys * size, "--qd", 64, "--once")


def _loadgen(card: LocalCard, *arguments: object) -> Any:
    target = ("--target", f"{card.address}:{card.port}", "--nqn", card.nqn)
    return json.loads(run_command(find_program("akv-loadgen"), *target, *arguments))
