"""Brings the chunks of a hit into the pool, and keeps them there until they are on the device."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from vllm.v1.kv_offload.base import LookupResult, OffloadKey, ReqContext

from akv_client.restore import events
from akv_client.transfer.card_queue import Outcome, Transfer
from akv_client.vllm.index import cache_positions
from akv_client.vllm.paths.base import IOPath, Report
from akv_client.vllm.paths.host_pool import HostPool

# A restore arrives in pieces, so that a request that shares its first chunks need not wait for the last.
_PIECE_CHUNKS = 256


@dataclass
class _Claim:
    """A request's hit in the pool.

    Attributes:
        pinned: Its chunks that have arrived. They cannot be evicted.
        awaited: Those that are still being written, by any request.
        fetched: The chunks that were read from the cards for this request.
    """

    context: ReqContext
    pinned: set[OffloadKey] = field(default_factory=set)
    awaited: set[OffloadKey] = field(default_factory=set)
    fetched: set[OffloadKey] = field(default_factory=set)


class _Piece(NamedTuple):
    """Consecutive chunks of a load. `arrived` gives the number of leading ones that were read."""

    keys: Sequence[OffloadKey]
    arrived: Future[int]


@dataclass(eq=False)
class _Load:
    """Reads from a card, which can outlive their claim. `cut_at` is the first missing position, less one."""

    claim: _Claim
    transfer: Transfer
    pieces: list[_Piece]
    cut_at: float = math.inf


class PoolLoads:
    """The pool's claims and loads. For the scheduler's thread; only `drain` waits for the gateway."""

    def __init__(self, path: IOPath, pool: HostPool) -> None:
        self._pool = pool
        self._store = path.store
        self._index = path.index
        self._slices = range(path.sharding.slices)
        self._row_bytes = path.buffer.row_bytes
        self._claims: dict[str, _Claim] = {}
        self._loads: list[_Load] = []
        self._reports: list[Report] = []

    @property
    def is_idle(self) -> bool:
        return not self._loads

    def held_chunks(self, besides: str | None = None) -> int:
        """Return the room that the claims take, without that of one request."""
        claims = (claim for request_id, claim in self._claims.items() if request_id != besides)
        return sum(len(claim.pinned) + len(claim.awaited) for claim in claims)

    def fetched(self, request_id: str) -> Collection[OffloadKey]:
        """Return the chunks that were read from the cards for a request."""
        claim = self._claims.get(request_id)
        return claim.fetched if claim else ()

    # Claims

    def hold(self, keys: Collection[OffloadKey], context: ReqContext) -> bool:
        """Keep these chunks in place of the request's earlier ones. Those that the pool lacks are ignored.

        Returns:
            False if some are still being written. `poll` reports `Unblocked` once that has ended.
        """
        claim = self._claims.setdefault(context.req_id, _Claim(context))
        unwanted = claim.pinned.difference(keys)
        self._pool.complete_read(unwanted, context)
        claim.pinned -= unwanted
        claim.awaited.clear()
        self._pin(claim, [key for key in keys if key not in claim.pinned])
        return not claim.awaited

    def on_written(self, keys: Collection[OffloadKey]) -> None:
        """Pin the awaited chunks among these, whose write to the pool has just succeeded or failed."""
        for request_id, claim in self._claims.items():
            if claim.awaited and (written := claim.awaited.intersection(keys)):
                claim.awaited -= written
                self._pin(claim, written)
                if not claim.awaited:
                    self._reports.append(Report(request_id, events.Unblocked()))

    def on_copy(self, keys: Collection[OffloadKey], request_id: str) -> None:
        """Note that these chunks of a claim are copied to the device, so that reading them was of use."""
        self._claims[request_id].fetched.difference_update(keys)

    def drop(self, request_id: str) -> None:
        """Stop a request's load and give up its claim, if it has them. Nothing more is reported of either."""
        self.cancel(request_id)
        if claim := self._claims.pop(request_id, None):
            self._pool.complete_read(claim.pinned, claim.context)
            self._count_unused(len(claim.fetched))

    def _pin(self, claim: _Claim, keys: Collection[OffloadKey]) -> None:
        ready = []
        for key in keys:
            result = self._pool.lookup(key, claim.context)
            if result is LookupResult.HIT:
                ready.append(key)
            elif result is LookupResult.HIT_PENDING:
                claim.awaited.add(key)
        self._pool.prepare_read(ready, claim.context)
        claim.pinned.update(ready)

    # Loads

    def start(
        self, keys: Sequence[OffloadKey], context: ReqContext, hit: events.CardHit, queued_at: float
    ) -> bool:
        """Hold a hit, and read the chunks that the pool lacks. Returns False if it has no rows for them."""
        cache_positions(context)
        self.hold(keys, context)
        claim = self._claims[context.req_id]
        missing = [key for key in keys if key not in claim.pinned and key not in claim.awaited]
        missing.sort(key=partial(self._index.end_of, context=context))
        allocation = self._pool.prepare_write(missing, context)
        if allocation is None:
            return False
        claim.awaited.update(missing)
        buffers = self._pool.rows_of(allocation.store_spec)
        transfer = self._store.create_load(hit.card, len(missing) * self._row_bytes, len(hit.span))
        transfer.queued_at = queued_at
        pieces = []
        for start in range(0, len(missing), _PIECE_CHUNKS):
            part = slice(start, start + _PIECE_CHUNKS)
            chunks = self._index.select(missing[part], context)
            task = chunks.load(self._store, self._slices, buffers[part], transfer)
            pieces.append(_Piece(missing[part], self._store.submit(task)))
        self._loads.append(_Load(claim, transfer, pieces))
        return True

    def cancel(self, request_id: str) -> None:
        """Send no more reads for a request."""
        for load in self._loads:
            if load.claim is self._claims.get(request_id):
                self._store.cancel(load.transfer)

    def poll(self) -> list[Report]:
        """Make the chunks that have arrived readable, and return what has happened to the claims."""
        for load in self._loads:
            for piece in [piece for piece in load.pieces if piece.arrived.done()]:
                load.pieces.remove(piece)
                self._finish_piece(load, piece)
            if self._is_wanted(load):
                self._reports.append(Report(load.claim.context.req_id, _progress(load)))
        self._loads = [load for load in self._loads if load.pieces]
        reports = self._reports
        self._reports = []
        return reports

    def drain(self) -> None:
        """Drop all claims, and block for the reads in flight, each of which has a deadline."""
        for request_id in list(self._claims):
            self.drop(request_id)
        wait([piece.arrived for load in self._loads for piece in load.pieces])
        self.poll()

    def _is_wanted(self, load: _Load) -> bool:
        return load.claim is self._claims.get(load.claim.context.req_id)

    def _finish_piece(self, load: _Load, piece: _Piece) -> None:
        context = load.claim.context
        count = 0 if piece.arrived.exception() else piece.arrived.result()
        arrived = piece.keys[:count]
        missing = piece.keys[count:]
        self._pool.complete_write(arrived, context, success=True)
        self._pool.complete_write(missing, context, success=False)
        self.on_written(piece.keys)
        if self._is_wanted(load):
            load.claim.fetched.update(arrived)
        else:
            self._count_unused(count)
        if not missing:
            return
        load.cut_at = min(load.cut_at, self._index.end_of(missing[0], context) - 1)
        if load.transfer.outcome is not Outcome.SHED:
            self._store.stats.record("load_failed_blocks", len(missing))
        if load.transfer.outcome is None:  # The task raised, and has left the transfer in the card's queue.
            self._store.cancel(load.transfer)

    def _count_unused(self, chunks: int) -> None:
        self._store.stats.record("load_unused_bytes", chunks * self._row_bytes)


def _progress(load: _Load) -> events.Event:
    if load.pieces:
        return events.Progressed(load.transfer.remaining)
    cut_at = None if load.cut_at == math.inf else int(load.cut_at)
    return events.LoadEnded(cut_at, has_stalled=load.transfer.outcome is Outcome.STALLED)
