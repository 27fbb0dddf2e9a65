"""The part of the benchmark `restore` that compares the CPU time of the ways to read one file system."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import closing
from itertools import cycle
from pathlib import Path

from akv_client.connector_options import DEFAULT_CHUNK_TOKENS, VLLM_STAGING_BYTES, ConnectorOptions
from akv_client.transfer.block_store import BlockStore
from akv_client.vllm.chunks.geometry import Geometry, Group, Span
from akv_client.vllm.chunks.lookup import look_up
from akv_client.vllm.staging.host_buffers import Buffers, plan_buffers
from akv_client.vllm.staging.jobs import Extent, Job, LoadJob
from akv_client.vllm.staging.load_pipeline import LoadPipeline
from akv_client.vllm.staging.store_pipeline import StorePipeline

from akvcli.local import LocalCluster
from bench.dialog import split
from bench.measure import cpu_seconds, shuffled
from bench.options import Options
from bench.read_paths import expect_drive_reads, expect_local_gets
from bench.results import Result, require

_LOCAL, _CARD, _FILES = "local read", "through the card", "files, as in vLLM's tier"
_CPU, _RATE, _SHARE = "restore from a drive, CPU s/GB", "restore from a drive, GB/s", "paired ratio, %"
_TOTAL = "all processes"
_TARGET = "target, at most"
# A local read should meet one of these two targets. The percentage does not depend on the machine's speed.
_TARGET_CPU_PER_GB = 0.2
_TARGET_PERCENT = 100 / 3

_GEOMETRY = Geometry({0: Group(DEFAULT_CHUNK_TOKENS)}, DEFAULT_CHUNK_TOKENS, {0: [0]})
_VALUE_BYTES = 10 << 20  # One rank's share of a chunk of Llama-70B, on eight GPUs.
_READS_PER_VALUE = 2  # The gateway splits a value that exceeds the card's limit of 8 MiB.
_MISALIGNMENT = 64  # This buffer offset prevents local reads, but keeps the alignment to cache lines.


def measure(options: Options, result: Result) -> None:
    """Measure interleaved restores of the same size: by local reads, through the card, and from files."""
    values = 8 if options.quick else 64
    size = values * _VALUE_BYTES
    result.conditions["drive"] = {"bytes": size, "block_bytes": _VALUE_BYTES, "direct_io": True}
    with LocalCluster(cards=0) as cluster:
        card = cluster.add_card(5 * size, persistent=True, options=["--direct"])
        cluster.wait_active()
        pids = {"client": os.getpid(), "gateway": cluster.gateway.dataplane.pid, "card": card.pid}
        settings = ConnectorOptions(str(cluster.gateway.socket), lookup_timeout=60, io_timeout=60)
        with closing(BlockStore(settings)) as store:
            cluster.wait_until(lambda: store.available, "the client to connect")
            plan = plan_buffers(VLLM_STAGING_BYTES, _VALUE_BYTES)
            # All read paths use the same memory, because a virtual disk can read into some pages several
            # times faster than into others.
            memory = store.client.allocate(plan.number // 2 * plan.size + _MISALIGNMENT).view
            memory[:] = os.urandom(len(memory))
            restores = {
                _LOCAL: _store_prompt(store, split(memory, plan.size), values),
                _CARD: _store_prompt(store, split(memory[_MISALIGNMENT:], plan.size), values),
                _FILES: _store_files(cluster.directory, memory, values),
            }
            for repeat in range(-1, 4 * options.repeats):  # Repeat -1 is a warm-up.
                samples = result if repeat >= 0 else Result(suite="")
                cost = {}
                for name in shuffled(restores, repeat):
                    local_gets = values * _READS_PER_VALUE if name == _LOCAL else 0
                    processes = {"client": os.getpid()} if name == _FILES else pids
                    with expect_local_gets(cluster.gateway, local_gets), expect_drive_reads(name, size):
                        cost[name] = _sample(restores[name], size, processes, name, samples)
                samples.add(f"CPU time / {_CARD}", _LOCAL, _SHARE, 100 * cost[_LOCAL] / cost[_CARD])
    result.add(_TOTAL, _TARGET, _CPU, _TARGET_CPU_PER_GB)
    result.add(f"CPU time / {_CARD}", _TARGET, _SHARE, _TARGET_PERCENT)


def _done() -> Future[None]:
    future: Future[None] = Future()
    future.set_result(None)
    return future


class _NoDevice:
    """A stand-in for the GPU copier, which only writes or checks each block's number."""

    def __init__(self, *, is_load: bool) -> None:
        self._is_load = is_load

    def copy(self, group: int, blocks: Sequence[int], host: memoryview) -> Future[None]:
        for block, value in zip(blocks, split(host, _VALUE_BYTES), strict=True):
            require(not self._is_load or value[0] == block, "a block was wrong")
            value[0] = block
        return _done()


def _store_prompt(store: BlockStore, buffers: Sequence[memoryview], values: int) -> Callable[[], object]:
    """Store a prompt as a vLLM worker does, and return a function that looks it up and loads it."""
    hashes = [os.urandom(32) for _ in range(values)]
    tokens = values * _GEOMETRY.chunk_tokens
    extents = [Extent(Span(0, 0, tokens), list(range(values)))]
    source = _NoDevice(is_load=False)
    stores = StorePipeline(Buffers(store, buffers, source, {0: _VALUE_BYTES}, 0))
    require(stores.start(Job(0, "", _GEOMETRY, hashes, extents), _done()).result.result(), "a store failed")
    target = _NoDevice(is_load=True)
    loads = LoadPipeline(Buffers(store, buffers, target, {0: _VALUE_BYTES}, 0))

    def restore() -> None:
        card = store.run(look_up(store, _GEOMETRY, hashes, tokens)).card
        job = LoadJob(0, "", _GEOMETRY, hashes, extents, card, tokens)
        require(loads.start(job, _done()).result.result(), "a load failed")

    return restore


def _store_files(folder: Path, memory: memoryview, values: int) -> Callable[[], object]:
    """Store a prompt with the system calls of vLLM's filesystem tier. Return a function that restores it."""
    paths = (folder / f"{number}.bin" for number in range(values))
    blocks = dict(zip(paths, cycle(split(memory, _VALUE_BYTES))))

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
