"""Writes the chunks that have reached the pool to the cards."""

from __future__ import annotations

from collections.abc import Collection
from concurrent.futures import Future, wait
from dataclasses import dataclass, field
from functools import partial

from vllm.v1.kv_offload.base import LookupResult, OffloadKey, ReqContext

from akv_client.chunks.geometry import ChunkList
from akv_client.vllm.paths.base import IOPath
from akv_client.vllm.paths.host_pool import HostPool


@dataclass
class _Copies:
    """A request's unfinished copies from the device to the pool, each given by the end of its first chunk."""

    starts: list[int] = field(default_factory=list)
    is_finished: bool = False


@dataclass
class _Store:
    """Pinned chunks of one request, in prompt order."""

    context: ReqContext
    keys: list[OffloadKey]
    chunks: ChunkList
    buffers: list[memoryview]

    @property
    def order(self) -> tuple[int, bool]:
        """Its place among a prompt's stores: by its end, and with windows and states last."""
        return self.chunks.chunks[-1].end, self.chunks.geometry.is_trailing(self.chunks.chunks[0].group)


class PoolStores:
    """The pool's stores. For the scheduler's thread; only `drain` waits for the gateway.

    Chunks reach the pool out of order, because vLLM first copies the blocks that it reuses. A card takes
    them only in order, so a store waits for its request's copies of earlier chunks.
    """

    def __init__(self, path: IOPath, pool: HostPool) -> None:
        self._pool = pool
        self._store = path.store
        self._index = path.index
        self._slices = range(path.sharding.slices)
        self._copies: dict[str, _Copies] = {}
        self._queued: list[_Store] = []
        # Each future gives the number of leading chunks that are on the card.
        self._running: dict[Future[int], _Store] = {}

    @property
    def is_idle(self) -> bool:
        """True if nothing is left but failed stores whose rows the gateway still holds, perhaps for ever."""
        if self._queued:
            return False
        return all(future.done() and self._is_held(future) for future in self._running)

    def begin_copy(self, keys: Collection[OffloadKey], context: ReqContext) -> None:
        """Note that these chunks are on their way from the device."""
        self._copies.setdefault(context.req_id, _Copies()).starts.append(self._first_end(keys, context))

    def end_copy(self, keys: Collection[OffloadKey], context: ReqContext, *, success: bool) -> None:
        """Store the chunks of `begin_copy`, if they have reached the pool."""
        copies = self._copies[context.req_id]
        copies.starts.remove(self._first_end(keys, context))
        if success:
            self.add(keys, context)
        else:
            self._store.stats.record("store_failed_blocks", len(keys))
        if copies.is_finished:
            self.finish_request(context.req_id)

    def finish_request(self, request_id: str) -> None:
        """Remove a request from the index, as soon as its copies have ended."""
        copies = self._copies.get(request_id)
        if copies and copies.starts:
            copies.is_finished = True
        else:
            self._copies.pop(request_id, None)
            self._index.remove(request_id)

    def add(self, keys: Collection[OffloadKey], context: ReqContext) -> None:
        """Queue a store for `start`. Chunks that are still arriving are left to their own request."""
        if not self._index.can_store(context.req_id):
            return
        ready = [key for key in keys if self._pool.lookup(key, context) is LookupResult.HIT]
        if ready:
            ready.sort(key=partial(self._index.end_of, context=context))
            buffers = self._pool.rows_of(self._pool.prepare_read(ready, context))
            self._queued.append(_Store(context, ready, self._index.select(ready, context), buffers))

    def start(self) -> None:
        """Start the stores whose earlier chunks are in the pool, in prompt order."""
        stores = sorted(self._queued, key=lambda store: store.order)
        self._queued = []
        for store in stores:
            copies = self._copies.get(store.context.req_id)
            if copies and any(start <= store.chunks.chunks[0].end for start in copies.starts):
                self._queued.append(store)
            else:
                task = store.chunks.store(self._store, self._slices, store.buffers)
                self._running[self._store.submit(task)] = store

    def poll(self) -> None:
        """Unpin the stores that have ended. A failed one keeps its rows while the gateway may read them."""
        for future in [future for future in self._running if future.done() and not self._is_held(future)]:
            self._finish(future)

    def drain(self) -> None:
        """Give the stores a moment, and end all of them. It blocks for about two `io_timeout` at most."""
        self._copies.clear()
        self.start()
        self._store.flush_stores()
        wait(self._running)  # Only requests to the gateway remain, each of which has a deadline.
        for future in list(self._running):
            self._finish(future)

    def _first_end(self, keys: Collection[OffloadKey], context: ReqContext) -> int:
        return min(self._index.end_of(key, context) for key in keys)

    def _is_held(self, future: Future[int]) -> bool:
        return self._store.is_busy(self._running[future].buffers[_stored_chunks(future) :])

    def _finish(self, future: Future[int]) -> None:
        store = self._running.pop(future)
        self._index.record_stored(store.keys[: _stored_chunks(future)], store.context)
        self._pool.complete_read(store.keys, store.context)


def _stored_chunks(future: Future[int]) -> int:
    return 0 if future.exception() else future.result()
