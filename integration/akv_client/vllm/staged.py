"""I/O in each worker, through a staging buffer and the gateway of the worker's own node."""

from __future__ import annotations

import itertools
import time
from collections.abc import Collection, Generator, Iterator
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


@dataclass
class Flush:
    """The device blocks that unfinished jobs lose in one step.

    Attributes:
        void_jobs: Jobs whose blocks may already be overwritten when the worker learns of it.
        lost_blocks: Blocks that stay intact only until `StagedWorker.wait` returns.
    """

    void_jobs: set[int] = field(default_factory=set)
    lost_blocks: set[int] = field(default_factory=set)


@dataclass
class _Job:
    """A load or store. `queued` lists the chunks that are in no batch yet, and `batches` are running."""

    is_load: bool
    chunks: Chunks
    pointers: DevicePointers
    deadline: float
    queued: list[int]
    batches: int = 0
    complete: bool = True
    abandoned: bool = False
    copies: set[int] = field(default_factory=set)


def _select(pointers: DevicePointers, chunks: list[int]) -> DevicePointers:
    """Keep the blocks of the given, sorted chunks. Pointers are ordered by group, then layer, then block."""
    kept, counts, offset, wanted = [], [], 0, np.array(chunks)
    for blocks, layers in zip(pointers.group_block_counts, pointers.group_data_ref_counts, strict=True):
        own = wanted[(wanted >= 0) & (wanted < blocks)]
        kept.append((offset + blocks * np.arange(layers)[:, None] + own).ravel())
        counts.append(len(own))
        offset, wanted = offset + layers * blocks, wanted - blocks
    at = np.concatenate(kept)
    return replace(pointers, ptrs=pointers.ptrs[at], sizes=pointers.sizes[at], group_block_counts=counts)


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
        self._queues = {True: store.create_queue(_BATCHES), False: store.create_queue(1)}
        self._jobs: dict[int, _Job] = {}
        self._batches: list[Iterator[bool]] = []
        self.flush = Flush()

    def submit_store(self, job_id: int, device_ptrs: DevicePointers, dst_spec: Chunks) -> bool:
        entries = dst_spec.entries if self._is_writer else []
        # Windows and states go first, because vLLM reuses their blocks first.
        order = sorted(range(len(entries)), key=lambda chunk: not dst_spec.trailing[entries[chunk][0]])
        return self._submit(job_id, False, dst_spec, device_ptrs, order)

    def submit_load(self, job_id: int, src_spec: Chunks, device_ptrs: DevicePointers, **_: Any) -> bool:
        return self._submit(job_id, True, src_spec, device_ptrs, list(range(len(src_spec.entries))))

    def _submit(self, job_id: int, is_load: bool, chunks: Chunks, pointers: Any, order: list[int]) -> bool:
        deadline = time.monotonic() + self._store.options.transfer_timeout
        self._jobs[job_id] = _Job(is_load, chunks, pointers, deadline, order)
        self._advance()
        return True

    def get_finished(self) -> list[TransferResult]:
        self._advance()
        finished = [job_id for job_id, job in self._jobs.items() if not job.batches and not job.queued]
        return [TransferResult(job_id, self._jobs.pop(job_id).complete) for job_id in finished]

    def wait(self, job_ids: set[int]) -> None:
        """Stop reading lost blocks. Those not staged by now are dropped, because the model must not wait."""
        self._advance()
        for job in filter(None, map(self._jobs.get, job_ids)):
            self._keep(job, [c for c in job.queued if job.chunks.block_ids[c] not in self.flush.lost_blocks])
            self._copier.wait(job.copies)

    def abandon_all(self) -> None:
        """Stop accessing the device."""
        for job in self._jobs.values():
            self._abandon(job)
            self._copier.wait(job.copies)

    def _keep(self, job: _Job, queued: list[int]) -> None:
        dropped, job.queued = len(job.queued) - len(queued), queued
        job.complete &= not dropped
        self._store.stats.record("load_failed_blocks" if job.is_load else "store_failed_blocks", dropped)

    def _abandon(self, job: _Job) -> None:
        self._keep(job, [])
        job.complete, job.abandoned = False, True

    def _advance(self) -> None:
        for job_id in self.flush.void_jobs & self._jobs.keys():
            self._abandon(self._jobs[job_id])
        self._copied |= {copy.job_id: copy.success for copy in self._copier.get_finished()}
        self._batches = [batch for batch in self._batches if next(batch, False)]
        for job in self._jobs.values():
            free = self._free[job.is_load]
            if job.queued and (time.monotonic() > job.deadline or not self._store.available):
                self._abandon(job)
            while count := min(len(job.queued), len(free), max(1, self._pool.chunks // 2 // _BATCHES)):
                self._batches.append(self._run_batch(job, [free.pop() for _ in range(count)]))
                next(self._batches[-1])

    def _run_batch(self, job: _Job, slots: list[int]) -> Iterator[bool]:
        """Move a job's next chunks through `slots`. Yields True whenever it has to wait."""
        batch, job.queued = sorted(job.queued[: len(slots)]), job.queued[len(slots) :]
        chunks = replace(job.chunks, entries=[job.chunks.entries[chunk] for chunk in batch])
        pointers, buffers = _select(job.pointers, batch), self._pool.buffers(self._memory, slots)
        job.batches += 1
        if job.is_load:
            done = yield from self._transfer(job, chunks.load, buffers)
            done = done and not job.abandoned and (yield from self._copy(job, pointers, slots))
        else:
            done = yield from self._copy(job, pointers, slots)
            done = done and not job.abandoned and (yield from self._transfer(job, chunks.store, buffers))
        job.batches -= 1
        if not done:
            self._abandon(job)
            while self._store.is_busy(buffers):
                yield True
        self._free[job.is_load] += slots

    def _transfer(self, job: _Job, call: Any, buffers: list[memoryview]) -> Generator[bool, None, bool]:
        count = self._queues[job.is_load].submit(
            call(self._store, self._pool.slice_id, buffers, job.deadline)
        )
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
        for queue in self._queues.values():
            queue.flush()
        self._copier.shutdown()
