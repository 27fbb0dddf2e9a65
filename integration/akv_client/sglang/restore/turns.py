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


@dataclass
class _Queued:
    """A request in the scheduler's queue.

    Attributes:
        current_until: The last step in which the request's lookup counts as current.
        is_held: The request needs a lookup, but other prefetches use all of the capacity.
        was_repeated: The lookup has been repeated. That happens only once, so that the request cannot starve.
    """

    request: Any
    current_until: int
    is_held: bool = False
    was_repeated: bool = False


class Turns:
    """Follows the scheduler's pass over its queue, which polls each request until the batch is full.

    A request's lookup is outdated once a pass has ended without reaching the request.
    """

    def __init__(self) -> None:
        self._scheduler: Any = None
        self._queued: dict[Hashable, _Queued] = {}
        self._step = 0
        self._prefetching_tokens = 0  # Of the requests that this step's pass has skipped so far.

    def begin_step(self, scheduler: Any) -> None:
        """Record the queue. Call this before each pass."""
        self._scheduler = scheduler
        self._step += 1
        self._prefetching_tokens = 0
        previous = self._queued
        self._queued = {}
        tree = scheduler.tree_cache
        # A pipeline in `buffer_only` mode can start a prefetch only when the request arrives.
        is_arrival_only = tree.cache_controller.pp_prefetch_command_group is not None
        if is_arrival_only or tree.prefetch_stop_policy == "best_effort":
            return
        for request in scheduler.waiting_queue:
            handle = request.cache_request_handle
            queued = previous.get(handle)
            if queued is None or queued.request is not request:  # A client can reuse a request's id.
                queued = _Queued(request, self._step)
            self._queued[handle] = queued
            if self._is_outdated(queued):
                # A retry for a request far back in the queue would evict the pages of the next requests.
                tree.storage_prefetch_retries.cancel(request.rid)

    def is_held(self, handle: Hashable) -> bool:
        """Return True if a request cannot run before other requests' prefetches end."""
        return handle in self._queued and self._queued[handle].is_held

    def poll(self, handle: Hashable) -> bool:
        """Repeat a request's lookup if it is outdated, and return True if the request may run now."""
        queued = self._queued.get(handle)
        if queued is None:
            return True
        tree = self._scheduler.tree_cache
        prefetches = tree.ongoing_prefetch
        has_prefetch = handle in prefetches or tree.staged_storage_prefix_end(handle) > 0
        needs_lookup = self._is_outdated(queued) and not has_prefetch
        if needs_lookup and (queued.is_held or self._lacks_pages(queued.request)):
            queued.is_held = not self._has_capacity()
            if queued.is_held:
                return False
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

    def _lacks_pages(self, request: Any) -> bool:
        """Return True if the engine's own caches lack enough of the prompt for SGLang to look it up."""
        tree = self._scheduler.tree_cache
        request.init_next_round_input(tree, cow_mamba=False)
        return bool(request.seqlen - request.prefix_len - request.host_hit_length > tree.prefetch_threshold)

    def _has_capacity(self) -> bool:
        tree = self._scheduler.tree_cache
        controller = tree.cache_controller
        if not tree.ongoing_prefetch:  # Only the end of a prefetch could release a held request.
            return True
        if controller.host_memory_mode == "cache":
            return not controller.prefetch_rate_limited()
        # SGLang does not limit lookups in this mode, so the whole queue would take its turn at once.
        return bool(self._prefetching_tokens < controller.prefetch_capacity_limit)
