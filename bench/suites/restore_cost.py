"""The part of the benchmark `restore` that compares the CPU time of the ways to read one file system."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path

from akv_client.connector_options import ConnectorOptions
from akv_client.transfer.block_store import BlockStore

from akvcli.local import LocalCluster
from bench.dialog import Dialog, split
from bench.measure import cpu_seconds, shuffled
from bench.options import Options
from bench.read_paths import expect_drive_reads, expect_local_gets
from bench.results import Result, require

_LOCAL, _CARD, _FILES = "local read", "through the card", "files, as in vLLM's tier"
_CPU, _RATE, _SHARE = "restore from a drive, CPU s/GB", "restore from a drive, GB/s", "paired ratio, %"
_TOTAL = "all processes"
_TARGET = "target, at most"
# A local read should meet one of these. The second does not depend on the machine's speed.
_TARGET_CPU_PER_GB = 0.3
_TARGET_PERCENT = 100 / 3

_VALUE_BYTES = 5 << 20  # A block of 16 tokens of Llama-70B.
_MISALIGNMENT = 64  # Rules out a local read, and keeps the alignment to cache lines.


def measure(options: Options, result: Result) -> None:
    """Add restores of the same size by local reads, through the same card, and from files, in turns."""
    values = 16 if options.quick else 128
    size = values * _VALUE_BYTES
    result.conditions["drive"] = {"bytes": size, "block_bytes": _VALUE_BYTES, "direct_io": True}
    with LocalCluster(cards=0) as cluster:
        card = cluster.add_card(5 * size, persistent=True, options=["--direct"])
        cluster.wait_active()
        pids = {"client": os.getpid(), "gateway": cluster.gateway.dataplane.pid, "card": card.pid}
        with closing(BlockStore(ConnectorOptions(str(cluster.gateway.socket), io_timeout=60))) as store:
            cluster.wait_until(lambda: store.available, "the client to connect")
            # One buffer for all, because a virtual disk can fill some pages several times faster than others.
            memory = store.client.allocate(size + _MISALIGNMENT).view
            memory[:] = os.urandom(len(memory))
            restores = {
                _LOCAL: _store_dialog(store, memory),
                _CARD: _store_dialog(store, memory[_MISALIGNMENT:]),
                _FILES: _store_files(cluster.directory, memory),
            }
            for repeat in range(-1, 4 * options.repeats):  # Repeat -1 is a warm-up.
                samples = result if repeat >= 0 else Result(suite="")
                cost = {}
                for name in shuffled(restores, repeat):
                    local_gets = values if name == _LOCAL else 0
                    processes = {"client": os.getpid()} if name == _FILES else pids
                    with expect_local_gets(cluster.gateway, local_gets), expect_drive_reads(name, size):
                        cost[name] = _sample(restores[name], size, processes, name, samples)
                samples.add(f"CPU time / {_CARD}", _LOCAL, _SHARE, 100 * cost[_LOCAL] / cost[_CARD])
    result.add(_TOTAL, _TARGET, _CPU, _TARGET_CPU_PER_GB)
    result.add(f"CPU time / {_CARD}", _TARGET, _SHARE, _TARGET_PERCENT)


def _store_dialog(store: BlockStore, memory: memoryview) -> Callable[[], object]:
    """Store a dialog, and return its restore."""
    dialog = Dialog(store, memory, _VALUE_BYTES)
    dialog.store()
    return dialog.restore


def _store_files(folder: Path, memory: memoryview) -> Callable[[], object]:
    """Store a dialog with the system calls of vLLM's filesystem tier, and return its restore."""
    blocks = {folder / f"{number}.bin": block for number, block in enumerate(split(memory, _VALUE_BYTES))}

    def transfer(call: Callable[[int, list[memoryview]], int], flags: int) -> None:
        for path, block in blocks.items():
            descriptor = os.open(path, flags | os.O_DIRECT)
            try:
                require(call(descriptor, [block]) == len(block), f"a transfer of {path} ended early")
            finally:
                os.close(descriptor)

    transfer(os.writev, os.O_WRONLY | os.O_CREAT)
    return lambda: transfer(os.readv, os.O_RDONLY)


def _sample(
    restore: Callable[[], object], size: int, pids: Mapping[str, int], name: str, result: Result
) -> float:
    """Record one restore, and return its CPU seconds per GB. A process's time includes io_uring's workers."""
    gigabytes = size / 1e9
    before = {role: cpu_seconds(pid) for role, pid in pids.items()}
    started = time.perf_counter()
    restore()
    seconds = time.perf_counter() - started
    used = {role: (cpu_seconds(pid) - before[role]) / gigabytes for role, pid in pids.items()}
    total = sum(used.values())
    for role, cost in {_TOTAL: total, **used}.items():
        result.add(role, name, _CPU, cost)
    result.add("one dialog", name, _RATE, gigabytes / seconds)
    return total
