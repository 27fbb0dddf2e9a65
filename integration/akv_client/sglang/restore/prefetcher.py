"""Owns the prefetches of one SGLang rank: it decides which of them load, and counts their misses.

This module does not depend on SGLang's classes. `sglang/hicache_hooks.py` passes SGLang's events to it.
Lengths are in tokens.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import cache
from typing import NamedTuple

from akv_client.restore.prefill_cost import PrefillCost
from akv_client.restore.rule import EngineLoad
from akv_client.sglang.restore.load_planner import LoadPlanner, PlannedLoad
from akv_client.sglang.restore.prefetch import DEADLINE, DECLINED, FAILED, Miss, Prefetch, State, Stop
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.card_queue import Outcome


class WaitingRequest(NamedTuple):
    """A request that needs prefill.

    Attributes:
        span: The positions of the prompt's tokens that are not in the engine's own caches.
        is_prefetching: SGLang has started a prefetch. Until its lookup has a result, `span` does not count as
            pending prefill, because it may be on the cards.
    """

    handle: Hashable
    span: range
    is_prefetching: bool


class _Loading(NamedTuple):
    prefetch: Prefetch
    is_cancelled: Callable[[], bool]
    wakeup: threading.Condition  # Each load has its own, so that a turn wakes only one thread.


class _Workload:
    """The engine's work during one review. The waiting prefill is summed once, and not for every load."""

    def __init__(
        self,
        cost: PrefillCost,
        waiting: Sequence[WaitingRequest],
        running: int,
        prefetches: Mapping[Hashable, Prefetch],
    ) -> None:
        self._cost = cost
        self._running = running
        self._seconds = 0.0
        self._spans: dict[PlannedLoad, range] = {}
        self._shares: dict[PlannedLoad, float] = {}
        for handle, span, is_prefetching in waiting:
            prefetch = prefetches.get(handle)
            if prefetch is None:
                self._seconds += 0 if is_prefetching else cost.seconds(span)
            elif prefetch.load is None:
                self._seconds += cost.seconds(span[prefetch.expected_tokens :])
            else:
                self._spans[prefetch.load] = span
                self.expect(prefetch.load, prefetch.expected_tokens)

    def expect(self, load: PlannedLoad, tokens: int) -> None:
        """Record that `load` restores `tokens` tokens, and that the request computes the remaining tokens."""
        share = self._cost.seconds(self._spans.get(load, range(0))[tokens:])
        self._seconds += share - self._shares.get(load, 0)
        self._shares[load] = share

    def besides(self, load: PlannedLoad) -> EngineLoad:
        """Return the work for all requests except that of `load`."""
        return EngineLoad(self._seconds - self._shares.get(load, 0), self._running)


class Prefetcher:
    """Tracks the prefetches of one rank. Thread-safe.

    A request is identified by a handle. It has at most one "unsettled" prefetch, whose tokens are not yet all
    counted as used or missed.

    Args:
        store: Provides the cards' rates, and cancels loads.
        count_miss: Called for each miss, with a lock held.

    Attributes:
        cost: The estimator of the engine's prefill time. Only the caller of `record_step` may read it.
    """

    def __init__(self, store: BlockStore, count_miss: Callable[[Miss], None]) -> None:
        self._store = store
        self._count_miss = count_miss
        self._lock = threading.RLock()
        self.cost = PrefillCost()
        self._planner = LoadPlanner(self.cost)
        self._unsettled: dict[Hashable, Prefetch] = {}
        self._loading: dict[PlannedLoad, _Loading] = {}
        self._being_served: set[PlannedLoad] = set()
        self._waiting_requests: Sequence[WaitingRequest] = ()
        self._running_requests = 0

    # The engine's workload

    def record_step(self, spans: Sequence[range], seconds: float) -> None:
        """Record the duration of a prefill step. See `PrefillCost.record`."""
        with self._lock:
            self.cost.record(spans, seconds)

    def set_requests(self, waiting: Sequence[WaitingRequest], running: int) -> None:
        """Record the requests that need prefill, and the number of requests that are decoding."""
        with self._lock:
            self._waiting_requests = waiting
            self._running_requests = running

    # Hits and misses

    def add(self, handle: Hashable, prefetch: Prefetch) -> None:
        """Record the result of a request's latest lookup."""
        with self._lock:
            self._unsettled[handle] = prefetch

    def abandon(self, handle: Hashable, tokens: int, reason: str) -> None:
        """Count a part of a request's hit as a miss. See `Prefetch.abandon`."""
        with self._lock:
            if prefetch := self._unsettled.get(handle):
                self._count_miss(prefetch.abandon(tokens, reason))
                if prefetch.is_settled:
                    del self._unsettled[handle]

    def settle(self, handle: Hashable, used_tokens: int, reason: str | None) -> None:
        """Remove a request's prefetch, and count its unused tokens as a miss. See `Prefetch.settle`."""
        with self._lock:
            if prefetch := self._unsettled.pop(handle, None):
                self._count_miss(prefetch.settle(used_tokens, reason))

    # Loads

    def start(
        self, prefetch: Prefetch, load: PlannedLoad, agreed_tokens: int, is_cancelled: Callable[[], bool]
    ) -> None:
        """Queue a hit's load, which waits for the next `review`. Call `end` afterwards.

        Args:
            prefetch: The hit.
            load: The planned load of the hit.
            agreed_tokens: See `Prefetch.start`.
            is_cancelled: Returns True once SGLang has cancelled the load.
        """
        with self._lock:
            self._count_miss(prefetch.start(load, agreed_tokens))
            self._loading[load] = _Loading(prefetch, is_cancelled, threading.Condition(self._lock))
            self._planner.add(load)

    def wait_for_turn(self, prefetch: Prefetch) -> bool:
        """Block until a load may send its next batch. Return False if the load has completed or was aborted.

        The loads of one card are queued, so that they complete one after another. A load never waits for the
        loads of other cards.
        """

        def is_ready() -> bool:
            return prefetch.load not in self._loading or prefetch.load in self._being_served

        with self._lock:
            if prefetch.load in self._loading:
                self._loading[prefetch.load].wakeup.wait_for(is_ready)
            return prefetch.state is State.LOADING

    def limit(self, prefetch: Prefetch, stop: Stop) -> None:
        """Stop a load at the position where some rank aborted it, because later pages would be unusable."""
        with self._lock:
            prefetch.limit(stop)

    def end(self, prefetch: Prefetch, reason: str | None = None) -> None:
        """Dequeue a load and cancel its remaining reads, if it is still running. See `Prefetch.end`."""
        with self._lock:
            if prefetch.load and (loading := self._loading.pop(prefetch.load, None)):
                prefetch.end(reason)
                self._planner.remove(prefetch.load)
                for transfer in prefetch.load.transfers:
                    self._store.cancel(transfer)
                loading.wakeup.notify()

    def review(self) -> None:
        """Dequeue the loads that have completed, failed or been cancelled, or that should be recomputed.

        Then wake the loads whose turn it is. Call this after each batch, and several times a second.
        """
        with self._lock:
            # Fail all loads from a stalled card now. Each would otherwise wait for its own timeout.
            stalled = {load.current.card for load in self._loading if load.current.outcome is Outcome.STALLED}
            for load, (prefetch, is_cancelled, _wakeup) in list(self._loading.items()):
                if load.current.outcome is Outcome.COMPLETE or prefetch.has_reached_stop:
                    self.end(prefetch)
                elif load.current.outcome or load.current.card in stalled:
                    self.end(prefetch, FAILED)
                elif is_cancelled():
                    self.end(prefetch, DEADLINE)
                else:
                    self._planner.add(load)  # The load may have continued on another card.
            self._decline_slow_loads()
            self._being_served = self._planner.being_served()
            for load in self._being_served:
                self._loading[load].wakeup.notify()

    def _decline_slow_loads(self) -> None:
        @cache
        def workload() -> _Workload:  # Most reviews make no decision, and need no workload.
            return _Workload(self.cost, self._waiting_requests, self._running_requests, self._unsettled)

        def engine_load(load: PlannedLoad) -> EngineLoad:
            return workload().besides(load)

        for load in self._planner.decline(self._store.load_rates(), engine_load, time.monotonic()):
            prefetch = self._loading[load].prefetch
            self._store.stats.record("declined_loads", 1)
            self.end(prefetch, DECLINED)
            workload().expect(load, prefetch.expected_tokens)
