"""Repeats the lookup of a queued request when its turn comes.

SGLang looks a request up on arrival, and retries a miss only during the next few steps. In a long queue, the
result is outdated by the time that the request can run: other requests have stored its prefix, or the host
pool has evicted the pages that were loaded for it.

A lookup is a collective, so all ranks must repeat the same lookups. This module therefore reads only the
scheduler's state, and never a clock or the result of one rank's I/O. It runs on the scheduler's thread.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any

# If requests were held behind slow cards, the engine would idle for one prefetch timeout after another. After
# a timeout, a request without capacity is therefore recomputed, until this many loads have ended in time.
_MIN_TIMELY_LOADS = 8


@dataclass
class _Queued:
    """A request in the scheduler's queue.

    Attributes:
        current_until: The last step in which the request's lookup counts as current.
        is_held: The request needs a lookup, but its prefetch would not fit beside the other prefetches.
        was_repeated: The lookup has been repeated. That happens only once, so that the request cannot starve.
        only_pages: After `Turns.fall_back`, the hashes of the only pages that a lookup may find.
    """

    request: Any
    current_until: int
    is_held: bool = False
    was_repeated: bool = False
    only_pages: frozenset[str] | None = None


class Turns:
    """Follows the scheduler's pass over its queue, which polls each request until the batch is full.

    A request's lookup is outdated once a pass has ended without reaching the request.
    """

    def __init__(self) -> None:
        self._scheduler: Any = None
        self._queued: dict[Hashable, _Queued] = {}
        self._step = 0
        self._prefetching_tokens = 0  # Of the requests that this step's pass has skipped so far.
        self._is_holding = False  # This pass has held a request, which later lookups must not overtake.
        self._operations: list[Any] = []  # The prefetches that were running at the start of this step.
        self._timely_loads = _MIN_TIMELY_LOADS  # The loads that have ended since the last timeout.

    def begin_step(self, scheduler: Any) -> None:
        """Record the queue. Call this before each pass."""
        self._scheduler = scheduler
        self._step += 1
        self._prefetching_tokens = 0
        self._is_holding = False
        tree = scheduler.tree_cache
        # A pipeline in `buffer_only` mode can start a prefetch only when the request arrives.
        is_arrival_only = tree.cache_controller.pp_prefetch_command_group is not None
        if is_arrival_only or tree.prefetch_stop_policy == "best_effort":
            self._queued = {}
            return
        self._observe_loads()
        current = {}
        for request in scheduler.waiting_queue:
            handle = request.cache_request_handle
            queued = self._queued.get(handle)
            if queued is None or queued.request is not request:  # A client can reuse a request's id.
                queued = _Queued(request, self._step)
            current[handle] = queued
            if self._is_outdated(queued):
                # A retry for a request far back in the queue would evict the pages of the next requests.
                tree.storage_prefetch_retries.cancel(request.rid)
        self._queued = current

    def fall_back(self, handle: Hashable, local_pages: frozenset[str]) -> None:
        """Look up a request's local prefix once, because SGLang has discarded an incomplete load as a whole.

        All ranks must call this, even without `local_pages`, because other nodes may have a local prefix.
        """
        queued = self._queued.get(handle)
        if queued and queued.only_pages is None:
            self._queued[handle] = _Queued(queued.request, self._step - 1, only_pages=local_pages)

    def only_pages(self, handle: Hashable) -> frozenset[str] | None:
        """Return the pages to which `fall_back` has limited a request's lookups, or None. Thread-safe."""
        queued = self._queued.get(handle)
        return queued.only_pages if queued else None

    def is_held(self, handle: Hashable) -> bool:
        """Return True if a request cannot run before other requests' prefetches end."""
        return handle in self._queued and self._queued[handle].is_held

    def poll(self, handle: Hashable) -> bool:
        """Repeat a request's lookup if it is outdated, and return True if the request may run now."""
        queued = self._queued.get(handle)
        if queued is None:
            return True
        if queued.is_held and self._is_holding:
            return False
        tree = self._scheduler.tree_cache
        prefetches = tree.ongoing_prefetch
        has_prefetch = handle in prefetches or tree.staged_storage_prefix_end(handle) > 0
        needs_lookup = self._is_outdated(queued) and not has_prefetch
        missing_tokens = self._missing_tokens(queued.request) if needs_lookup else 0
        if missing_tokens > tree.prefetch_threshold:
            if not self._has_capacity(missing_tokens):
                queued.is_held = self._timely_loads >= _MIN_TIMELY_LOADS
                self._is_holding = queued.is_held
                return not queued.is_held
            tree._storage_prefetch_wait.pop(handle, None)  # Restart the timeout of the prefetch policy.
            self._scheduler._prefetch_kvcache(queued.request)
            queued.was_repeated = True
        queued.is_held = False
        queued.current_until = self._step + 1
        if handle in prefetches:
            self._prefetching_tokens += len(prefetches[handle].prefetch_key)
        return handle not in prefetches

    def _is_outdated(self, queued: _Queued) -> bool:
        return queued.current_until < self._step and not queued.was_repeated

    def _observe_loads(self) -> None:
        """Update `_timely_loads`. All ranks agree on `deadline_expired` and `completed_tokens`."""
        prefetches = self._scheduler.tree_cache.ongoing_prefetch
        for operation in self._operations:
            if operation.deadline_expired:
                self._timely_loads = 0
            elif operation.completed_tokens and operation.handle not in prefetches:
                self._timely_loads += 1
        self._operations = [prefetch.operation for prefetch in prefetches.values()]

    def _missing_tokens(self, request: Any) -> int:
        """Return the number of a request's tokens that the engine's own caches lack."""
        request.init_next_round_input(self._scheduler.tree_cache, cow_mamba=False)
        return int(request.seqlen - request.prefix_len - request.host_hit_length)

    def _has_capacity(self, tokens: int) -> bool:
        """Return True if a prefetch of `tokens` tokens may start. SGLang truncates one that does not fit."""
        tree = self._scheduler.tree_cache
        controller = tree.cache_controller
        if not tree.ongoing_prefetch:  # Only the end of a prefetch could release a held request.
            return True
        is_rate_limited = controller.host_memory_mode == "cache" and controller.prefetch_rate_limited()
        if is_rate_limited or self._is_holding:
            return False
        # Count only the requests ahead, because later arrivals could otherwise hold a long prompt for ever.
        ahead = self._prefetching_tokens
        return not ahead or ahead + tokens <= controller.prefetch_capacity_limit
