"""Owns the prefetches of one SGLang rank: it decides which of them load, and counts their misses.

It knows nothing of SGLang's classes. `sglang/hicache_hooks.py` tells it what happens. Lengths are in tokens.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Hashable, Sequence
from typing import NamedTuple

from akv_client.restore.prefill_cost import PrefillCost
from akv_client.restore.rule import EngineLoad
from akv_client.sglang.restore.load_planner import LoadPlanner, PlannedLoad
from akv_client.sglang.restore.prefetch import DEADLINE, DECLINED, FAILED, Miss, Prefetch, State, Stop
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.card_queue import Outcome


class WaitingRequest(NamedTuple):
    """A request that needs prefill, and the part of its prompt that the engine's own caches lack.

    While it `is_prefetching` and has no prefetch here, its lookup may still find that part.
    """

    handle: Hashable
    span: range
    is_prefetching: bool


class _Loading(NamedTuple):
    prefetch: Prefetch
    is_cancelled: Callable[[], bool]


class Prefetcher:
    """Thread-safe. A request is identified by a handle, and has at most one prefetch that is not settled.

    Args:
        store: Provides the cards' rates, and cancels loads.
        count_miss: Called for each miss, with a lock held.
    """

    def __init__(self, store: BlockStore, count_miss: Callable[[Miss], None]) -> None:
        self._store = store
        self._count_miss = count_miss
        self._changed = threading.Condition()
        self._cost = PrefillCost()
        self._planner = LoadPlanner(self._cost)
        self._unsettled: dict[Hashable, Prefetch] = {}
        self._loading: dict[PlannedLoad, _Loading] = {}
        self._waiting_requests: Sequence[WaitingRequest] = ()
        self._running_requests = 0

    # The engine's work

    def record_step(self, spans: Sequence[range], seconds: float) -> None:
        """Note a prefill step, as `PrefillCost.record` does."""
        with self._changed:
            self._cost.record(spans, seconds)

    def set_requests(self, waiting: Sequence[WaitingRequest], running: int) -> None:
        """Note the requests that need prefill, and the number of those that decode."""
        with self._changed:
            self._waiting_requests = waiting
            self._running_requests = running

    # Hits and misses

    def add(self, handle: Hashable, prefetch: Prefetch) -> None:
        """Note the result of a request's latest lookup."""
        with self._changed:
            self._unsettled[handle] = prefetch

    def give_up(self, handle: Hashable, tokens: int, reason: str) -> None:
        """Count a part of a request's hit as a miss. See `Prefetch.give_up`."""
        with self._changed:
            if prefetch := self._unsettled.get(handle):
                self._count_miss(prefetch.give_up(tokens, reason))
                if prefetch.is_settled:
                    del self._unsettled[handle]

    def settle(self, handle: Hashable, used_tokens: int, reason: str | None) -> None:
        """Count the unused rest of a request's hit as a miss, and forget it. See `Prefetch.settle`."""
        with self._changed:
            if prefetch := self._unsettled.pop(handle, None):
                self._count_miss(prefetch.settle(used_tokens, reason))

    # Loads

    def start(
        self, prefetch: Prefetch, load: PlannedLoad, agreed_tokens: int, is_cancelled: Callable[[], bool]
    ) -> None:
        """Queue a hit's load, which may be declined at once. Call `end` afterwards.

        Args:
            prefetch: The hit.
            load: Its load.
            agreed_tokens: See `Prefetch.start`.
            is_cancelled: Returns True once SGLang no longer wants the load.
        """
        with self._changed:
            self._count_miss(prefetch.start(load, agreed_tokens))
            self._loading[load] = _Loading(prefetch, is_cancelled)
            self._planner.add(load)
            self.review()

    def wait_for_turn(self, prefetch: Prefetch) -> bool:
        """Block until a load may send its next batch, and return False if it has ended instead.

        The loads of one card take turns, so that they finish one after another. Other cards never delay one.
        """

        def is_ready() -> bool:
            return prefetch.load not in self._loading or self._planner.has_turn(prefetch.load)

        with self._changed:
            self._changed.wait_for(is_ready)
            return prefetch.state is State.LOADING

    def limit(self, prefetch: Prefetch, stop: Stop) -> None:
        """Note that some rank has stopped. The request would otherwise wait for pages that it cannot use."""
        with self._changed:
            prefetch.limit(stop)

    def end(self, prefetch: Prefetch, reason: str | None = None) -> None:
        """End a load, if it has not ended. See `Prefetch.end`."""
        with self._changed:
            if prefetch.load and self._loading.pop(prefetch.load, None):
                prefetch.end(reason)
                self._planner.remove(prefetch.load)
                self._store.cancel(prefetch.load.transfer)
                self._changed.notify_all()

    def review(self) -> None:
        """End the loads that should not go on. Call it after each batch, and several times a second."""
        with self._changed:
            # A stalled card fails all its loads, each of which would otherwise wait for its own timeout.
            stalled = {
                load.transfer.card for load in self._loading if load.transfer.outcome is Outcome.STALLED
            }
            for load, (prefetch, is_cancelled) in list(self._loading.items()):
                if load.transfer.outcome is Outcome.COMPLETE or prefetch.has_reached_stop:
                    self.end(prefetch)
                elif load.transfer.outcome or prefetch.card in stalled:
                    self.end(prefetch, FAILED)
                elif is_cancelled():
                    self.end(prefetch, DEADLINE)
            for load in self._planner.decline(self._store.load_rates(), self._engine_load, time.monotonic()):
                self._store.stats.record("declined_loads", 1)
                self.end(self._loading[load].prefetch, DECLINED)

    def _engine_load(self, besides: PlannedLoad) -> EngineLoad:
        seconds = 0.0
        for handle, span, is_prefetching in self._waiting_requests:
            prefetch = self._unsettled.get(handle)
            if prefetch is None:
                seconds += 0 if is_prefetching else self._cost.seconds(span)
            elif prefetch.load is not besides:
                seconds += self._cost.seconds(span[prefetch.expected_tokens :])
        return EngineLoad(seconds, self._running_requests)
