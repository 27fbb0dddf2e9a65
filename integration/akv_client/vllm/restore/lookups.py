"""Schedules the lookups of waiting requests, so that a request finds what is stored when its turn comes.

1. A request is looked up when it reaches the *front* of the queue, which is as many requests as fill the
   device. An earlier lookup would report misses for the chunks that the requests ahead have yet to store.
2. Just before vLLM admits the request, a stale result is *refreshed*. One refresh also covers the next
   requests, and usually needs one round trip to the gateway.
"""

from __future__ import annotations

import heapq
import math
import time
from collections import OrderedDict
from collections.abc import Collection
from concurrent.futures import Future, wait
from dataclasses import dataclass
from itertools import islice
from typing import Any

from akv_client.transfer.block_store import BlockStore
from akv_client.vllm.chunks.lookup import Found, Prompt, look_up, look_up_again
from akv_client.vllm.restore.admission import DeviceAdmission
from akv_client.vllm.restore.planner import RestorePlanner
from akv_client.vllm.restore.record import Record
from akv_client.vllm.wait_credit import WaitCredit

# A request whose lookup is still pending is delayed by a whole step. The scheduler therefore blocks briefly
# for lookups: for this fraction of a step's duration, and at most `_MAX_LOOKUP_WAIT` seconds per step.
_LOOKUP_WAIT_FRACTION = 1 / 4
_MAX_LOOKUP_WAIT = 0.015
# A result is stale after this time, so a request that runs soon after its arrival needs only one lookup.
_FRESH_SECONDS = 0.05
# The queue waits for refreshes for one `lookup_timeout`, plus at most this fraction of the time. Beyond that,
# requests run with the results of earlier refreshes, so that slow cards cannot throttle the engine.
_REFRESH_FRACTION = 1 / 50


@dataclass
class _Lookup:
    """A first lookup in flight. `is_awaited` is True once the request has had to wait for the result."""

    future: Future[Found]
    is_awaited: bool = False


@dataclass
class _Refresh:
    """A refresh in flight.

    Attributes:
        members: The index of its result, for each request that still waits.
        future: The results, and the time at which they arrived.
        is_awaited: True once the queue has had to wait for the results.
    """

    members: dict[Record, int]
    started_at: float
    future: Future[tuple[list[Found], float]]
    is_awaited: bool = False


class Lookups:
    """Keeps `Search.found` up to date while a request waits. Use only on the scheduler's thread.

    Args:
        store: The scheduler's connection to the gateway.
        planner: Needs each result to estimate the pending prefill.
        device: The sizes of the device and of the requests.
        step_tokens: The most tokens that one step computes.
    """

    def __init__(
        self, store: BlockStore, planner: RestorePlanner, device: DeviceAdmission, step_tokens: int
    ) -> None:
        self._store = store
        self._planner = planner
        self._device = device
        self._geometry = device.geometry
        self._misses_per_step = math.ceil(step_tokens / device.geometry.chunk_tokens)
        self._backlog: OrderedDict[Record, None] = OrderedDict()  # The requests behind the front.
        self._front: dict[Record, int] = {}  # Each request, with its number of blocks.
        self._front_blocks = 0
        self._first_lookups: dict[Record, _Lookup] = {}
        self._refresh: _Refresh | None = None
        self._step_started_at = -math.inf
        self._step_wait = 0.0  # The remaining seconds for which this step may block.
        self._refresh_credit = WaitCredit(store.options.lookup_timeout, _REFRESH_FRACTION)

    def add(self, record: Record) -> None:
        """Queue the first lookup of a request's new search, in place of any earlier lookup."""
        self.remove(record)
        self._backlog[record] = None
        oldest = next(iter(self._front), record)
        if record.priority < oldest.priority or not record.search.hashes():
            self._move_to_front(record)
        self._fill_front()

    def remove(self, record: Record) -> None:
        """Stop updating the search of a request that no longer waits."""
        self._backlog.pop(record, None)
        self._first_lookups.pop(record, None)
        if self._refresh:
            self._refresh.members.pop(record, None)
        self._front_blocks -= self._front.pop(record, 0)

    def begin_step(self, duration: float) -> None:
        """Collect the completed lookups, at the start of a step that should take `duration` seconds."""
        now = time.monotonic()
        self._refresh_credit.earn(now - self._step_started_at)
        self._step_started_at = now
        self._step_wait = min(duration * _LOOKUP_WAIT_FRACTION, _MAX_LOOKUP_WAIT)
        for record in list(self._first_lookups):
            self._collect_first(record)
        self._collect_refresh()
        self._fill_front()

    # The first lookup

    @property
    def backlog(self) -> Collection[Record]:
        """The requests behind the front, which have had no lookup."""
        return self._backlog.keys()

    @property
    def may_wait(self) -> bool:
        """True if this step may still block for a lookup."""
        return self._step_wait > 0

    def is_pending(self, record: Record) -> bool:
        """Collect a request's first lookup if it has completed, and return True if it is still in flight."""
        if record in self._first_lookups:
            self._collect_first(record)
        return record in self._first_lookups

    def await_first(self, record: Record) -> bool:
        """Start a request's first lookup if necessary, and wait briefly. Return False if it is pending."""
        if record in self._backlog:
            self._move_to_front(record)
        elif record.search.fresh_until is None:  # The gateway may have been unavailable.
            self._start_first(record)
        if lookup := self._first_lookups.get(record):
            lookup.is_awaited = True
            self._wait(lookup.future)
        return not self.is_pending(record)

    def extend_front(self, count: int) -> None:
        """Start the lookups of the backlog's first `count` requests, although the front is full."""
        for record in list(islice(self._backlog, max(count, 0))):
            self._move_to_front(record)

    def _fill_front(self) -> None:
        while self._backlog and self._front_blocks < self._device.blocks:
            self._move_to_front(next(iter(self._backlog)))

    def _move_to_front(self, record: Record) -> None:
        del self._backlog[record]
        self._front[record] = self._device.peak_blocks(record.request.num_tokens)
        self._front_blocks += self._front[record]
        self._start_first(record)

    def _start_first(self, record: Record) -> None:
        if not record.search.hashes() or not self._store.available:
            self._set_result(record, record.search.found)
            return
        prompt = self._prompt(record)
        future = self._store.submit(
            look_up(self._store, self._geometry, prompt.hashes, prompt.limit, prompt.tenant)
        )
        self._first_lookups[record] = _Lookup(future)
        record.search.fresh_until = time.monotonic() + _FRESH_SECONDS

    def _collect_first(self, record: Record) -> None:
        lookup = self._first_lookups[record]
        if not lookup.future.done():
            return
        del self._first_lookups[record]
        if lookup.is_awaited:  # Otherwise the result of a slow lookup would be stale at once.
            record.search.fresh_until = time.monotonic() + _FRESH_SECONDS
        self._set_result(record, record.search.found if lookup.future.exception() else lookup.future.result())

    # Refreshes

    def await_fresh(self, record: Record) -> bool:
        """Refresh a stale result, and wait briefly. Return False if the request should wait for longer."""
        while self._is_stale(record) and self._store.available:
            refresh = self._refresh or self._start_refresh(record)
            if self._refresh_credit.is_used_up:
                break
            refresh.is_awaited = True
            self._wait(refresh.future)
            self._collect_refresh()
            if self._refresh:
                return False
        return True

    def _is_stale(self, record: Record) -> bool:
        search = record.search
        if search.fresh_until is None or search.fresh_until >= self._step_started_at:
            return False
        last = self._geometry.hit_limit(record.request.num_tokens)
        is_complete = max(search.on_device, search.found.hit) >= last
        return not is_complete and record not in self._first_lookups

    def _start_refresh(self, first: Record) -> _Refresh:
        stale = (record for record in self._front if record is not first and self._is_stale(record))
        others = heapq.nsmallest(self._misses_per_step, stale, key=lambda record: record.priority)
        members = {record: index for index, record in enumerate([first, *others])}
        task = self._timed_refresh([self._prompt(record) for record in members])
        self._refresh = _Refresh(members, time.monotonic(), self._store.submit(task))
        return self._refresh

    async def _timed_refresh(self, prompts: list[Prompt]) -> tuple[list[Found], float]:
        return await look_up_again(self._store, self._geometry, prompts), time.monotonic()

    def _collect_refresh(self) -> None:
        refresh = self._refresh
        if refresh is None or not refresh.future.done():
            return
        self._refresh = None
        now = time.monotonic()
        results, ended_at = ([], now) if refresh.future.exception() else refresh.future.result()
        if refresh.is_awaited:
            self._refresh_credit.charge(ended_at - refresh.started_at)
        for record, index in refresh.members.items():
            record.search.fresh_until = now + _FRESH_SECONDS
            if results and results[index] != record.search.found:
                self._set_result(record, results[index])

    # Helpers

    def _wait(self, future: Future[Any]) -> None:
        if not future.done() and self.may_wait:
            started = time.monotonic()
            wait([future], self._step_wait)
            self._step_wait -= time.monotonic() - started

    def _set_result(self, record: Record, found: Found) -> None:
        record.search.found = found
        self._planner.make_ready(record, found.hit)

    def _prompt(self, record: Record) -> Prompt:
        limit = self._geometry.hit_limit(record.request.num_tokens)
        return Prompt(record.search.hashes()[:], limit, record.search.found, record.tenant)
