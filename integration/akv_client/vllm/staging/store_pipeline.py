"""Stores: each batch is copied from the device into a buffer, and then given to the gateway."""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Collection
from concurrent.futures import Future
from dataclasses import dataclass, field

from akv_client.transfer.card_queue import Outcome
from akv_client.transfer.gateway import Block
from akv_client.transfer.parts import Part
from akv_client.transfer.tasks import completion, next_poll
from akv_client.vllm.chunks.geometry import Slice
from akv_client.vllm.staging.host_buffers import Buffers, Fence
from akv_client.vllm.staging.jobs import Batch, Job

# The engine waits for the device blocks of a cancelled store, so its copy to the memory tier must be brief.
_MAX_FLUSH_SECONDS = 1.0


@dataclass(eq=False)
class Store:
    """The state of a store job in this worker. Any thread may wait for `copied` and `result`.

    Attributes:
        fence: Completes when the device has computed the job's blocks.
        queued: The batches that have no buffer yet. Their KV is still only on the device.
        after: The stores of earlier parts of the same prompt, which must get their buffers first.
        copied: Completes when the store no longer reads the device blocks.
        result: Completes when the store has finished, with True if the gateway has taken all chunks.
        copying: The number of batches that are being copied.
        running: The number of batches that are being copied or written.
    """

    job: Job
    fence: Fence
    queued: deque[Batch]
    after: list[Store] = field(default_factory=list)
    copied: Future[None] = field(default_factory=Future)
    result: Future[bool] = field(default_factory=Future)
    copying: int = 0
    running: int = 0
    is_complete: bool = True

    def precedes(self, job: Job) -> bool:
        """Return True if the prompt of another job contains this store's first chunk."""
        position = self.job.extents[0].span.start // self.job.geometry.chunk_tokens
        return position < len(job.hashes) and job.hashes[position] == self.job.hashes[position]


class StorePipeline:
    """Runs a worker's stores. Each prompt's chunks are sent in order, and requests share the buffers evenly.

    `start` and `cancel` are thread-safe and never block. All other methods run on the `BlockStore` thread.
    """

    def __init__(self, buffers: Buffers) -> None:
        self._buffers = buffers
        self._store = buffers.store
        self._stores: list[Store] = []

    def start(self, job: Job, fence: Fence, slices: Collection[Slice]) -> Store:
        """Queue a store of `slices`. The job's blocks must not change until `Store.copied` completes."""
        store = Store(job, fence, deque(self._buffers.split(job, slices)))

        async def add() -> None:
            store.after = [other for other in self._stores if other.queued and other.precedes(job)]
            self._stores.append(store)
            self._advance()
            await completion(fence)
            self._advance()

        self._store.submit(add())
        return store

    def cancel(self, store: Store) -> None:
        """Drop the batches that have no buffer yet, so that the store's device blocks can be freed soon."""

        async def drop() -> None:
            self._advance()  # The store's fence may have completed just now.
            self._drop(store, "store_dropped_blocks")
            self._advance()

        self._store.submit(drop())

    def cancel_once_computed(self, store: Store) -> None:
        """Call `cancel` once the store has taken the free buffers, or has passed through the memory tier."""

        async def flush() -> None:
            await completion(store.fence)
            self._advance()
            deadline = time.monotonic() + _MAX_FLUSH_SECONDS
            while store.queued and self._enters_memory(store) and time.monotonic() < deadline:
                await next_poll()
            self.cancel(store)

        self._store.submit(flush())

    def _enters_memory(self, store: Store) -> bool:
        return not self._store.stores_wait_for_cards and not store.job.is_copy

    def _advance(self) -> None:
        while self._buffers.free and (store := self._next_store()):
            if store.job.is_copy and self._skip_stored(store):
                continue
            store.copying += 1
            store.running += 1
            self._store.submit(self._run_batch(store, store.queued.popleft(), self._buffers.free.pop()))
        if not self._buffers.free and not any(store.running for store in self._stores):
            # Every buffer is in use by the gateway for a failed write. Those buffers may never be released,
            # so fail the queued stores.
            for store in self._stores:
                self._drop(store, "store_failed_blocks")
        for store in [store for store in self._stores if not store.queued and not store.copying]:
            store.after.clear()
            if not store.copied.done():
                store.copied.set_result(None)
            if not store.running:
                self._stores.remove(store)
                store.result.set_result(store.is_complete)

    def _next_store(self) -> Store | None:
        buffers_by_request: Counter[str] = Counter()
        ready = []
        for store in self._stores:
            buffers_by_request[store.job.request_id] += store.running
            # A store gets no buffer until its blocks are computed, because idle buffers would delay other
            # stores.
            if store.queued and store.fence.done() and not any(earlier.queued for earlier in store.after):
                ready.append(store)
        return min(ready, key=lambda store: buffers_by_request[store.job.request_id], default=None)

    def _skip_stored(self, store: Store) -> bool:
        """Dequeue the leading batches that the card is known to have, and return True if none remains."""
        stored_until = self._store.for_tenant(store.job.tenant).stored_until(store.job.hashes)
        while store.queued:
            batch = store.queued[0]
            last = batch.chunks[-1]
            if stored_until.get(last.part(batch.kv_slice), -1) < store.job.geometry.position(last):
                return False
            store.queued.popleft()
        return True

    async def _run_batch(self, store: Store, batch: Batch, buffer: memoryview) -> None:
        # Device copies complete in order, so the batches of a prompt also reach `store_parts` in order.
        is_copied = await self._buffers.copy(batch, buffer, store.fence)
        store.copying -= 1
        self._advance()
        outcome = await self._write(store.job, batch, buffer) if is_copied else Outcome.FAILED
        if outcome is not Outcome.COMPLETE:
            metric = "store_dropped_blocks" if outcome is Outcome.SHED else "store_failed_blocks"
            self._store.stats.record(metric, len(batch.chunks))
            store.is_complete = False
            self._drop(store, metric)
        store.running -= 1
        self._buffers.release(buffer, then=self._advance)

    async def _write(self, job: Job, batch: Batch, buffer: memoryview) -> Outcome:
        geometry = job.geometry
        end = batch.chunks[-1].end
        # Pass the parts of all of this worker's slices, even those without a value in this batch.
        # `store_parts` needs the full list to keep all groups of a prompt on the same card.
        spans = [*geometry.prefix(end - 1, end), *geometry.checkpoint(0, end)]
        chunks = [*(chunk for span in spans for chunk in geometry.chunks(span)), *batch.chunks]
        is_trailing = {
            chunk.part(kv_slice): geometry.groups[chunk.group].is_trailing
            for chunk in chunks
            for kv_slice in self._buffers.block_bytes
            if kv_slice.group == chunk.group
        }
        values: dict[bytes, dict[int, Block]] = {name: {} for name in is_trailing}
        for chunk, value in zip(batch.chunks, batch.values(buffer), strict=True):
            values[chunk.part(batch.kv_slice)][geometry.position(chunk)] = value
        parts = {name: Part(values[name], is_trailing[name]) for name in values}
        hashes = job.hashes[: end // geometry.chunk_tokens]
        result = await self._store.for_tenant(job.tenant).store_parts(hashes, parts)
        return result.outcome

    def _drop(self, store: Store, metric: str) -> None:
        if store.queued:
            if not store.job.is_copy:  # Dropping a copy loses no block.
                self._store.stats.record(metric, sum(len(batch.chunks) for batch in store.queued))
            store.is_complete = False
            store.queued.clear()
