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
from collections.abc import Callable
from concurrent.futures import Future, wait
from dataclasses import dataclass
from typing import Any

from vllm.v1.request import Request

from akv_client.restore.rule import Verdict
from akv_client.transfer.block_store import BlockStore
from akv_client.values import LoadMiss
from akv_client.vllm.chunks.lookup import Found, Prompt, look_up, look_up_again
from akv_client.vllm.request_keys import RequestKeys
from akv_client.vllm.restore.admission import DeviceAdmission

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
class Search:
    """One attempt to restore a request, made on arrival or after a preemption. Positions are in tokens.

    Attributes:
        keys: The request's keys, or None if the request bypasses akv.
        found: The result of the latest lookup. A lookup that is absent, pending or failed counts as a miss.
        fresh_until: The time at which `found` becomes stale, or None if no lookup has started.
        on_device: The length of the hit in vLLM's prefix cache, as of the latest `Restores.offer`.
        loaded: The number of tokens in the request's load, or 0 if there is no load or it was stopped.
        requested: Like `loaded`, but kept if the load is stopped, because vLLM may use its first part.
        miss_reason: The reason to report if the request recomputes chunks that the lookup found.
        verdict: The decision to recompute the hit, or else the latest decision to load it.
        fallback: The position up to which the request may still load after `give_up`.
    """

    request: Request
    keys: RequestKeys | None
    found: Found
    fresh_until: float | None = None
    on_device: int = 0
    loaded: int = 0
    requested: int = 0
    miss_reason: LoadMiss = LoadMiss.UNUSABLE
    verdict: Verdict | None = None
    fallback: int = 0

    def give_up(self, span: range, reason: LoadMiss) -> None:
        """Give up loading `span`. If `span` ends on a peer, the request may still load the local prefix."""
        self.miss_reason = reason
        self.fallback = self.found.own_hit if self.found.own_hit < span.stop else 0

    @property
    def has_given_up(self) -> bool:
        return self.miss_reason is not LoadMiss.UNUSABLE

    @property
    def has_failed(self) -> bool:
        return self.miss_reason is LoadMiss.FAILED


@dataclass
class _Lookup:
    """A first lookup in flight. `is_awaited` is True once the request has had to wait for the result."""

    search: Search
    future: Future[Found]
    is_awaited: bool = False


@dataclass
class _Refresh:
    """A refresh in flight.

    Attributes:
        members: The index of its result and the search, for each request that still waits.
        future: The results, and the time at which they arrived.
        is_awaited: True once the queue has had to wait for the results.
    """

    members: dict[str, tuple[int, Search]]
    started_at: float
    future: Future[tuple[list[Found], float]]
    is_awaited: bool = False


class Lookups:
    """Keeps `Search.found` up to date while a request waits. Use only on the scheduler's thread.

    Args:
        store: The scheduler's connection to the gateway.
        device: The sizes of the device and of the requests.
        step_tokens: The most tokens that one step computes.
        on_result: Called when a search has its first result, or a different result.
    """

    def __init__(
        self,
        store: BlockStore,
        device: DeviceAdmission,
        step_tokens: int,
        on_result: Callable[[Search], None],
    ) -> None:
        self._store = store
        self._device = device
        self._geometry = device.geometry
        self._misses_per_step = math.ceil(step_tokens / device.geometry.chunk_tokens)
        self._on_result = on_result
        self._backlog: OrderedDict[str, Search] = OrderedDict()  # The requests behind the front.
        self._front: dict[str, tuple[Search, int]] = {}  # Each search, with the blocks of its request.
        self._front_blocks = 0
        self._first_lookups: dict[str, _Lookup] = {}
        self._refresh: _Refresh | None = None
        self._step_started_at = -math.inf
        self._step_wait = 0.0  # The remaining seconds for which this step may block.
        self._refresh_credit = store.options.lookup_timeout  # The seconds for which the queue may yet wait.

    def add(self, search: Search) -> None:
        """Queue a request's first lookup, in place of any earlier search for the request."""
        self.remove(search.request.request_id)
        self._backlog[search.request.request_id] = search
        # The order of arrival does not predict the turn of a request that has a priority.
        if search.request.priority or not self._has_chunks(search):
            self._move_to_front(search)
        self._fill_front()

    def remove(self, request_id: str) -> None:
        """Stop updating the search of a request that no longer waits."""
        self._backlog.pop(request_id, None)
        self._first_lookups.pop(request_id, None)
        if self._refresh:
            self._refresh.members.pop(request_id, None)
        if request_id in self._front:
            _, blocks = self._front.pop(request_id)
            self._front_blocks -= blocks

    def begin_step(self, duration: float) -> None:
        """Collect the completed lookups, at the start of a step that should take `duration` seconds."""
        now = time.monotonic()
        earned = (now - self._step_started_at) * _REFRESH_FRACTION
        self._refresh_credit = min(self._refresh_credit + earned, self._store.options.lookup_timeout)
        self._step_started_at = now
        self._step_wait = min(duration * _LOOKUP_WAIT_FRACTION, _MAX_LOOKUP_WAIT)
        for request_id in list(self._first_lookups):
            self._collect_first(request_id)
        self._collect_refresh()
        self._fill_front()

    # The first lookup

    def is_in_backlog(self, request_id: str) -> bool:
        return request_id in self._backlog

    def await_first(self, search: Search) -> bool:
        """Start a request's first lookup if necessary, and wait briefly. Return False if it is pending."""
        request_id = search.request.request_id
        if request_id in self._backlog:
            self._move_to_front(search)
        elif search.fresh_until is None:  # The gateway may have been unavailable.
            self._start_first(search)
        if lookup := self._first_lookups.get(request_id):
            lookup.is_awaited = True
            self._wait(lookup.future)
            self._collect_first(request_id)
        return request_id not in self._first_lookups

    def _fill_front(self) -> None:
        while self._backlog and self._front_blocks < self._device.blocks:
            self._move_to_front(next(iter(self._backlog.values())))

    def _move_to_front(self, search: Search) -> None:
        blocks = self._device.peak_blocks(search.request.num_tokens)
        del self._backlog[search.request.request_id]
        self._front[search.request.request_id] = (search, blocks)
        self._front_blocks += blocks
        self._start_first(search)

    def _start_first(self, search: Search) -> None:
        if not self._has_chunks(search) or not self._store.available:
            self._on_result(search)
            return
        prompt = self._prompt(search)
        future = self._store.submit(look_up(self._store, self._geometry, prompt.hashes, prompt.limit))
        self._first_lookups[search.request.request_id] = _Lookup(search, future)
        search.fresh_until = time.monotonic() + _FRESH_SECONDS

    def _collect_first(self, request_id: str) -> None:
        lookup = self._first_lookups[request_id]
        if not lookup.future.done():
            return
        del self._first_lookups[request_id]
        if lookup.future.exception() is None:
            lookup.search.found = lookup.future.result()
        if lookup.is_awaited:  # Otherwise the result of a slow lookup would be stale at once.
            lookup.search.fresh_until = time.monotonic() + _FRESH_SECONDS
        self._on_result(lookup.search)

    # Refreshes

    def await_fresh(self, search: Search) -> bool:
        """Refresh a stale result, and wait briefly. Return False if the request should wait for longer."""
        while self._is_stale(search) and self._store.available:
            refresh = self._refresh or self._start_refresh(search)
            if self._refresh_credit <= 0:
                break
            refresh.is_awaited = True
            self._wait(refresh.future)
            self._collect_refresh()
            if self._refresh:
                return False
        return True

    def _is_stale(self, search: Search) -> bool:
        if search.fresh_until is None or search.fresh_until >= self._step_started_at:
            return False
        last = self._geometry.hit_limit(search.request.num_tokens)
        is_complete = max(search.on_device, search.found.hit) >= last
        return not is_complete and search.request.request_id not in self._first_lookups

    def _start_refresh(self, first: Search) -> _Refresh:
        stale = (
            search for search, _ in self._front.values() if search is not first and self._is_stale(search)
        )
        others = heapq.nsmallest(self._misses_per_step, stale, key=lambda search: search.request.priority)
        searches = [first, *others]
        task = self._timed_refresh([self._prompt(search) for search in searches])
        members = {search.request.request_id: (index, search) for index, search in enumerate(searches)}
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
            self._refresh_credit -= ended_at - refresh.started_at
        for index, search in refresh.members.values():
            search.fresh_until = now + _FRESH_SECONDS
            if results and results[index] != search.found:
                search.found = results[index]
                self._on_result(search)

    # Helpers

    def _wait(self, future: Future[Any]) -> None:
        if not future.done() and self._step_wait > 0:
            started = time.monotonic()
            wait([future], self._step_wait)
            self._step_wait -= time.monotonic() - started

    def _has_chunks(self, search: Search) -> bool:
        return bool(search.keys and search.keys.hashes())

    def _prompt(self, search: Search) -> Prompt:
        assert search.keys is not None
        limit = self._geometry.hit_limit(search.request.num_tokens)
        return Prompt(search.keys.hashes()[:], limit, search.found)
