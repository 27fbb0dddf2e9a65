"""A vLLM worker's reads and stores through `akv serve`, beside a bare loop and plain files in $TMPDIR."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from pathlib import Path

from akv_client.connector_options import ConnectorOptions
from akv_client.transfer.block_store import BlockStore

from akv.cli.local.process import wait_until
from bench.akv_server import NO_MEMORY_TIER, AkvServer
from bench.measure import cpu_seconds, shuffled
from bench.options import Options
from bench.read_paths import expect_drive_reads
from bench.restore import report
from bench.restore.baselines import BareLoop, PlainFiles
from bench.restore.report import (
    AKV,
    CARD,
    CLIENT,
    FILES,
    GATEWAY,
    LOCAL_READ,
    LOCAL_WRITE,
    LOOP,
    TCP_READ,
    TCP_WRITE,
)
from bench.restore.worker import VALUE_BYTES, Worker
from bench.results import Result
from controlplane.base.programs import python_module

_WORKERS = 16  # The default of a server with 32 cores.
_CAPACITY_IN_PROMPTS = 10
_ROUNDS_PER_REPEAT = 4


def run(options: Options, result: Result) -> None:
    """Throughput and CPU time of reads and writes, local and over TCP, beside a bare loop and files."""
    size = (8 if options.quick else 32) * VALUE_BYTES
    capacity = _CAPACITY_IN_PROMPTS * size
    rounds = _ROUNDS_PER_REPEAT * options.repeats
    result.conditions = {"bytes": size, "value_bytes": VALUE_BYTES, "capacity": capacity, "workers": _WORKERS}
    server_options = ("--capacity", capacity, "--workers", _WORKERS, NO_MEMORY_TIER)
    with (
        tempfile.TemporaryDirectory(prefix="akv-") as directory,
        AkvServer(Path(directory, "local"), *server_options) as server,
        ExitStack() as stack,
    ):
        server.wait_ready()
        local = _Comparison(stack, server, server.card_pid, size, result)
        local.measure_reads(LOCAL_READ, rounds)
        remote_server = stack.enter_context(_remote_server(server, Path(directory, "remote")))
        remote_server.wait_ready()
        remote = _Comparison(stack, remote_server, server.card_pid, size, result)
        remote.measure_reads(TCP_READ, rounds)
        local.fill_card()
        for number in range(rounds):
            local.measure_write(LOCAL_WRITE, number)
            remote.measure_write(TCP_WRITE, number)
    report.add_ratios(result)


def _remote_server(owner: AkvServer, directory: Path) -> AkvServer:
    """Return a server without drives that uses the card of `owner` over plain TCP, without local I/O."""
    server = owner.remote(directory, "--workers", _WORKERS)
    server.launcher = python_module("bench.as_remote")
    return server


class _Comparison:
    """A worker on one gateway and the two baselines, which take turns to transfer `size` bytes."""

    def __init__(self, stack: ExitStack, server: AkvServer, card_pid: int, size: int, result: Result) -> None:
        self._size = size
        self._result = result
        self._drive_readers = {LOCAL_READ: server.dataplane_pid, TCP_READ: card_pid}
        self._pids = {
            CLIENT: [os.getpid()],
            GATEWAY: [server.dataplane_pid, server.pid],
            CARD: [card_pid],
        }
        settings = ConnectorOptions(str(server.paths.gateway_socket), lookup_timeout=60, io_timeout=60)
        store = stack.enter_context(closing(BlockStore(settings)))
        wait_until(lambda: store.available, "the client to connect", processes=[server])
        self._worker = Worker(store, size // VALUE_BYTES)
        # The baselines use the worker's memory, so that they get its huge pages too. A virtual disk can also
        # read into some pages several times faster than into others.
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="akv-")))
        self._loop = BareLoop(stack, folder / "loop", self._worker.memory, size)
        self._files = PlainFiles(folder, self._worker.memory, size)
        for store_prompt in (self._files.store, self._loop.write_locally, self._worker.store):
            store_prompt()

    def measure_reads(self, path: str, rounds: int) -> None:
        """Measure `LOCAL_READ` or `TCP_READ`, and fail unless that path's process has read the drive."""
        reads = {FILES: self._files.read, LOOP: self._loop.read_locally, AKV: self._worker.restore}
        if path == TCP_READ:
            reads = {LOOP: self._loop.read_over_tcp, AKV: self._worker.restore}
        for warm_up in reads.values():
            warm_up()
        for number in range(rounds):
            with expect_drive_reads(f"akv's {path}", self._size, self._drive_readers[path]):
                self._measure_round(path, reads, number)

    def fill_card(self) -> None:
        """Fill the card, because a card in production is full and evicts for every store."""
        for _ in range(_CAPACITY_IN_PROMPTS):
            self._worker.store()

    def measure_write(self, path: str, number: int) -> None:
        """Measure one round of `LOCAL_WRITE` or `TCP_WRITE`, and check that the prompt can be restored."""
        writes = {LOOP: self._loop.write_over_tcp, AKV: self._worker.store}
        if path == LOCAL_WRITE:
            self._files.delete()
            writes = {FILES: self._files.store, LOOP: self._loop.write_locally, AKV: self._worker.store}
        self._measure_round(path, writes, number)
        self._worker.restore()

    def _measure_round(self, path: str, transfers: Mapping[str, Callable[[], None]], number: int) -> None:
        samples = {system: self._sample(transfers[system]) for system in shuffled(transfers, number)}
        for system in transfers:
            rate, cpu = samples[system]
            self._result.add(path, system, report.RATE, rate)
            self._result.add(path, system, report.CPU, sum(cpu.values()) if system == AKV else cpu[CLIENT])
            if system == AKV:
                for process, cost in cpu.items():
                    self._result.add(path, process, report.CPU_BY_PROCESS, cost)

    def _sample(self, transfer: Callable[[], None]) -> tuple[float, dict[str, float]]:
        """Return a transfer's GB/s, and the CPU s/GB by process, which includes the threads for drive I/O."""
        gigabytes = self._size / 1e9
        self._loop.flush_drive()  # Otherwise the card's first sync would pay for the baselines' writes.
        before = self._cpu_seconds()
        started = time.perf_counter()
        transfer()
        rate = gigabytes / (time.perf_counter() - started)
        return rate, {name: (used - before[name]) / gigabytes for name, used in self._cpu_seconds().items()}

    def _cpu_seconds(self) -> dict[str, float]:
        return {name: sum(map(cpu_seconds, pids)) for name, pids in self._pids.items()}
