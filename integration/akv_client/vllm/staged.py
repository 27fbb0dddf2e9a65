"""I/O in each worker, through a staging buffer and the gateway of the worker's own node."""

from __future__ import annotations

import itertools
import time
from collections.abc import Collection, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from vllm.v1.kv_offload.base import (
    DevicePointers,
    LookupResult,
    OffloadingManager,
    OffloadingWorker,
    OffloadPolicy,
    PrepareStoreOutput,
    ReqContext,
    RequestOffloadingContext,
    TransferResult,
)
from vllm.v1.kv_offload.cpu.common import CPULoadStoreSpec
from vllm.v1.kv_offload.cpu.gpu_worker import CPUOffloadingWorker
from vllm.v1.metrics.cache_hit_source import CacheHitSource

from akv_client.connector.store import BlockStore
from akv_client.vllm.index import ChunkIndex, Chunks, Prompt
from akv_client.vllm.pool import Pool

_BATCHES = 4  # In flight per direction, so that copies overlap I/O.


class StagedManager(OffloadingManager):
    """The scheduler's half, which only looks chunks up and names them to the workers."""

    def __init__(self, index: ChunkIndex) -> None:
        self._index = index
        self._storing: set[bytes] = set()

    def on_new_request(self, req_context: ReqContext) -> RequestOffloadingContext:
        return RequestOffloadingContext(OffloadPolicy.REQUEST_LEVEL)

    def lookup(self, key: bytes, req_context: ReqContext) -> LookupResult:
        return self._index.lookup(key, req_context)

    def get_load_source(self, key: bytes, req_context: ReqContext) -> CacheHitSource:
        return CacheHitSource.DISK

    def prepare_load(self, keys: Collection[bytes], req_context: ReqContext) -> Chunks:
        return self._index.locate(keys, req_context)

    def prepare_store(self, keys: Collection[bytes], req_context: ReqContext, **_: Any) -> PrepareStoreOutput:
        results = req_context.get_state(Prompt).results
        offered = keys if self._index.can_store(req_context) else ()
        new = [k for k in offered if k not in self._storing and results.get(k) is not LookupResult.HIT]
        self._storing.update(new)
        return PrepareStoreOutput(new, self._index.locate(new, req_context), evicted_keys=[])

    def complete_store(self, keys: Any, req_context: ReqContext, *, success: bool = True, **_: Any) -> None:
        self._storing.difference_update(keys)
        self._index.record_stored(keys if success else (), req_context)

    def on_schedule_end(self, context: Any) -> None:
        self._index.flush()

    def take_events(self) -> Any:
        return self._index.take_events()

    def reset_cache(self) -> None:
        self._storing.clear()

    def shutdown(self) -> None:
        self._index.close()


@dataclass
class _Job:
    """A load or store, of which `started` chunks have entered batches and `batches` are still running."""

    is_load: bool
    chunks: Chunks
    pointers: DevicePointers
    deadline: float
    started: int = 0
    batches: int = 0
    failed: bool = False
    copies: set[int] = field(default_factory=set)


def _select(pointers: DevicePointers, start: int, stop: int) -> DevicePointers:
    """Keep a range of the blocks. Pointers are ordered by group, then by layer, then by block."""
    kept, counts, offset = [], [], 0
    for blocks, layers in zip(pointers.group_block_counts, pointers.group_data_ref_counts, strict=True):
        group = offset + np.arange(layers * blocks).reshape(layers, blocks)[:, max(0, start) : max(0, stop)]
        kept.append(group.ravel())
        counts.append(group.shape[1])
        offset, start, stop = offset + layers * blocks, start - blocks, stop - blocks
    index = np.concatenate(kept)
    return replace(
        pointers, ptrs=pointers.ptrs[index], sizes=pointers.sizes[index], group_block_counts=counts
    )


class StagedWorker(OffloadingWorker):
    """Streams jobs through the staging buffer in batches, half of it for each direction.

    Copies are vLLM's, and start on the model's thread whenever it polls. The gateway accesses only the
    buffer, so a load that timed out cannot write to the device later.
    """

    def __init__(self, store: BlockStore, pool: Pool, kv_caches: Any, is_writer: bool) -> None:
        self._store, self._pool, self._is_writer = store, pool, is_writer
        region = pool.map(slot=0)
        self._memory = region.create_kv_memoryview().cast("B")
        store.client.register(self._memory)
        self._copier = CPUOffloadingWorker(kv_caches, 1, pool.chunks, region)
        self._copy_ids = itertools.count()
        self._copied: dict[int, bool] = {}
        # By `is_load`. Stores run in order, so that a chunk's prefix is on a card before it.
        self._free = {True: list(range(0, pool.chunks, 2)), False: list(range(1, pool.chunks, 2))}
        self._threads = {
            True: ThreadPoolExecutor(_BATCHES, "akv-load"),
            False: ThreadPoolExecutor(1, "akv-store"),
        }
        self._jobs: dict[int, _Job] = {}
        self._batches: list[Iterator[bool]] = []
        self.void_jobs: set[int] = set()  # Their device blocks may have been overwritten in this step.

    def submit_store(self, job_id: int, device_ptrs: DevicePointers, dst_spec: Chunks) -> bool:
        chunks = dst_spec if self._is_writer else replace(dst_spec, entries=[])
        return self._submit(job_id, False, chunks, device_ptrs)

    def submit_load(self, job_id: int, src_spec: Chunks, device_ptrs: DevicePointers, **_: Any) -> bool:
        return self._submit(job_id, True, src_spec, device_ptrs)

    def _submit(self, job_id: int, is_load: bool, chunks: Chunks, pointers: DevicePointers) -> bool:
        deadline = time.monotonic() + self._store.options.transfer_timeout
        self._jobs[job_id] = _Job(is_load, chunks, pointers, deadline)
        self._advance()
        return True

    def get_finished(self) -> list[TransferResult]:
        self._advance()
        finished = [
            job_id
            for job_id, job in self._jobs.items()
            if not job.batches and (job.failed or job.started == len(job.chunks.entries))
        ]
        return [TransferResult(job_id, not self._jobs.pop(job_id).failed) for job_id in finished]

    def wait(self, job_ids: set[int] | None) -> None:
        """Stop using the device blocks of these jobs, or of all. What is not staged by now is dropped."""
        jobs = [job for job_id, job in self._jobs.items() if job_ids is None or job_id in job_ids]
        self._advance()
        for job in jobs:
            if job.is_load:
                self._abandon(job)
            self._copier.wait(job.copies)
        self._resume_batches()
        for job in jobs:
            if job.started < len(job.chunks.entries):
                self._abandon(job)

    def _abandon(self, job: _Job) -> None:
        if not job.failed:
            name = "load_failed_blocks" if job.is_load else "store_failed_blocks"
            self._store.stats.record(name, len(job.chunks.entries) - job.started)
        job.failed = True

    def _resume_batches(self) -> None:
        self._copied |= {copy.job_id: copy.success for copy in self._copier.get_finished()}
        self._batches = [batch for batch in self._batches if next(batch, False)]

    def _advance(self) -> None:
        for job_id in self.void_jobs & self._jobs.keys():
            self._abandon(self._jobs[job_id])
        self._resume_batches()
        for job in self._jobs.values():
            free = self._free[job.is_load]
            while not job.failed and (remaining := len(job.chunks.entries) - job.started):
                if time.monotonic() > job.deadline or not self._store.available:
                    self._abandon(job)
                elif count := min(remaining, len(free), max(1, self._pool.chunks // 2 // _BATCHES)):
                    self._batches.append(self._run_batch(job, [free.pop() for _ in range(count)]))
                    next(self._batches[-1])
                else:
                    break

    def _run_batch(self, job: _Job, slots: list[int]) -> Iterator[bool]:
        """Move a job's next chunks through `slots`. Yields True whenever it has to wait."""
        start, job.started = job.started, job.started + len(slots)
        chunks = replace(job.chunks, entries=job.chunks.entries[start : job.started])
        pointers, buffers = _select(job.pointers, start, job.started), self._pool.buffers(self._memory, slots)
        job.batches += 1
        if job.is_load:
            done = yield from self._transfer(job, chunks.load, buffers)
            done = done and not job.failed and (yield from self._copy(job, pointers, slots))
        else:
            done = yield from self._copy(job, pointers, slots)
            done = done and not job.failed and (yield from self._transfer(job, chunks.store, buffers))
        job.batches -= 1
        if not done:
            self._abandon(job)
            while self._store.is_busy(buffers):
                yield True
        self._free[job.is_load] += slots

    def _transfer(self, job: _Job, call: Any, buffers: list[memoryview]) -> Generator[bool, None, bool]:
        count = self._threads[job.is_load].submit(call, self._store, self._pool.shard, buffers, job.deadline)
        yield True
        while not count.done():
            yield True
        return bool(count.result() == len(buffers))

    def _copy(self, job: _Job, pointers: DevicePointers, slots: list[int]) -> Generator[bool, None, bool]:
        copy_id = next(self._copy_ids)
        job.copies.add(copy_id)
        if job.is_load:
            self._copier.submit_load(copy_id, CPULoadStoreSpec(slots), pointers)
        else:
            self._copier.submit_store(copy_id, pointers, CPULoadStoreSpec(slots))
        while copy_id not in self._copied:
            yield True
        return self._copied.pop(copy_id)

    def shutdown(self) -> None:
        for threads in self._threads.values():
            threads.shutdown()
        self._copier.shutdown()
