"""akv as the tier below a host pool that all workers share. The scheduler process does the I/O."""

from __future__ import annotations

import threading
import time
from concurrent.futures import Future, wait
from dataclasses import dataclass
from typing import Any

from vllm.v1.kv_offload.base import LookupResult, Medium, OffloadPolicy, ReqContext
from vllm.v1.kv_offload.tiering.base import (
    JobResult,
    SecondaryTierManager,
    SecondaryTierRequestContext,
    TransferJob,
)
from vllm.v1.kv_offload.tiering.manager import CPUPrimaryTierOffloadingManager, TieringOffloadingManager

from akv_client.connector.store import CONCURRENT_LOADS
from akv_client.connector.tasks import TaskQueue
from akv_client.vllm.index import Prompt

# Waiting requests can evict each other's chunks from the pool. This many loads of a chunk end that.
_MAX_LOADS = 3


@dataclass
class _Transfer:
    """A load or store. `count` resolves to the number of leading chunks that were transferred."""

    job: TransferJob
    buffers: list[memoryview]
    count: Future[int]


class AkvTier(SecondaryTierManager):
    """Lets the gateway read and write the pool directly.

    After a failed transfer, the gateway may still access its chunks. They stay allocated until it is done.
    """

    medium = Medium.STORAGE

    def __init__(self, spec: Any, pool: memoryview) -> None:
        super().__init__(spec, pool, "akv")
        self._store, self._index, self._pool = spec.store, spec.index, spec.pool
        self._memory = pool.cast("B")
        self._store.client.register(self._memory)
        self._loads = self._store.create_queue(CONCURRENT_LOADS)
        # Stores run in order, so that a chunk's prefix is on a card before it.
        self._stores = self._store.create_queue(1)
        self._running: list[_Transfer] = []
        self._unreleased: list[tuple[_Transfer, threading.Event]] = []
        self._finished: list[JobResult] = []

    def on_new_request(self, req_context: ReqContext) -> SecondaryTierRequestContext:
        # Receive chunks that vLLM already holds too: if the cards lost them, they are stored again.
        return SecondaryTierRequestContext(OffloadPolicy.REQUEST_LEVEL)

    def lookup(self, key: bytes, req_context: ReqContext) -> LookupResult:
        if req_context.get_state(Prompt).loads[key] >= _MAX_LOADS:
            return LookupResult.MISS
        return self._index.lookup(key, req_context)

    def on_schedule_end(self, context: Any) -> None:
        self._index.flush()

    def take_events(self) -> Any:
        return self._index.take_events()

    def submit_load(self, job_metadata: TransferJob) -> None:
        chunks = self._index.locate(job_metadata.keys, job_metadata.req_context)
        job_metadata.req_context.get_state(Prompt).loads.update(job_metadata.keys)
        self._start(job_metadata, self._loads, chunks.load)

    def submit_store(self, job_metadata: TransferJob) -> None:
        if self._index.can_store(job_metadata.req_context):
            chunks = self._index.locate(job_metadata.keys, job_metadata.req_context)
            self._start(job_metadata, self._stores, chunks.store)
        else:
            self._finished.append(JobResult(job_metadata.job_id, success=False))

    def _start(self, job: TransferJob, queue: TaskQueue, transfer: Any) -> None:
        buffers = self._pool.buffers(self._memory, job.chunk_ids)
        deadline = time.monotonic() + self._store.options.transfer_timeout
        self._running.append(
            _Transfer(job, buffers, queue.submit(transfer(self._store, b"", buffers, deadline)))
        )

    def get_finished_jobs(self) -> list[JobResult]:
        self._running = [transfer for transfer in self._running if not self._try_finish(transfer)]
        for transfer, released in self._unreleased:
            if not self._store.is_busy(transfer.buffers):
                released.set()
        self._unreleased = [(transfer, event) for transfer, event in self._unreleased if not event.is_set()]
        finished, self._finished = self._finished, []
        return finished

    def _try_finish(self, transfer: _Transfer, *, keep_busy_chunks: bool = True) -> bool:
        if not transfer.count.done():
            return False
        job, keys, count = transfer.job, list(transfer.job.keys), transfer.count.result()
        result = JobResult(job.job_id, success=count == len(keys))
        if not result.success and keep_busy_chunks and self._store.is_busy(transfer.buffers):
            if not job.is_promotion:
                return False
            result.deferred_release = threading.Event()
            self._unreleased.append((transfer, result.deferred_release))
        if job.is_promotion:
            result.successful_keys = keys[:count]
            # Otherwise vLLM would retry a failed load forever.
            job.req_context.get_state(Prompt).results.update(dict.fromkeys(keys[count:], LookupResult.MISS))
        else:
            self._index.record_stored(keys[:count], job.req_context)
        self._finished.append(result)
        return True

    def has_pending_work(self) -> bool:
        return bool(self._finished) or not all(transfer.count.done() for transfer in self._running)

    def is_blocked(self) -> bool:
        """Return True if transfers remain, and all of them only wait for the gateway to release chunks."""
        held = [*self._running, *(transfer for transfer, _ in self._unreleased)]
        return (
            bool(held) and not self.has_pending_work() and all(self._store.is_busy(t.buffers) for t in held)
        )

    def is_pool_busy(self) -> bool:
        """Return True if the gateway may still access any chunk of a failed transfer."""
        return bool(self._store.is_busy([self._memory]))

    def drain_jobs(self) -> None:
        """Finish all transfers for a reset, even if the gateway hangs. See `is_pool_busy` before reuse."""
        wait([transfer.count for transfer in self._running])  # Each one has a deadline.
        for transfer in self._running:
            self._try_finish(transfer, keep_busy_chunks=False)
        for _, released in self._unreleased:
            released.set()
        self._running, self._unreleased = [], []

    def shutdown(self) -> None:
        """Finish the queued transfers, which takes at most `transfer_timeout`."""
        self._loads.flush()
        self._stores.flush()


class PoolManager(TieringOffloadingManager):
    """vLLM's manager of the host pool, with akv as its only secondary tier."""

    def __init__(self, spec: Any) -> None:
        events = spec.kv_events_config.enable_kv_cache_events
        region = spec.pool.map(populate=False)
        primary = CPUPrimaryTierOffloadingManager(spec.pool.chunks, region, enable_events=events)
        self.tier = AkvTier(spec, primary.get_kv_memoryview())
        super().__init__(primary, [self.tier])

    def lookup(self, key: bytes, req_context: ReqContext) -> LookupResult:
        result = super().lookup(key, req_context)
        req_context.get_state(Prompt).waiting |= result is LookupResult.HIT_PENDING
        return result

    def has_pending_work(self) -> bool:
        # vLLM would spin, and could not pause or sleep, for as long as the gateway hangs.
        return bool(super().has_pending_work()) and not self.tier.is_blocked()

    def config_info(self) -> list[dict[str, str]]:
        return [{}]
