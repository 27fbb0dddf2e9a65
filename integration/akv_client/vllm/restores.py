"""Takes each request from its arrival to its restore or recompute. CONTRIBUTING.md walks through one.

This is the only module that sends events to a request's state machine, `akv_client.restore.state`.

vLLM searches a request's chunks one by one, which takes tens of milliseconds for a long prompt. It repeats
that in every step until the hit is ready, and not at all while a prefill fills the steps. Here a search runs
only when its result can have changed, and also for requests that vLLM has not reached yet.
"""

from __future__ import annotations

import logging
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field

from typing_extensions import override
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorMetadata
from vllm.logger import init_logger
from vllm.v1.core.kv_cache_manager import KVCacheBlocks, KVCacheManager
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.kv_offload.base import OffloadKey, get_offload_group_idx
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import Request, RequestStatus

from akv_client.chunks.prompt import Prompt
from akv_client.identity.probe import ProbeSalt
from akv_client.restore import events
from akv_client.restore.admission import DeviceAdmission
from akv_client.restore.planner import RestorePlanner
from akv_client.restore.state import Restore, State
from akv_client.values import LoadMiss
from akv_client.vllm.framework import FrameworkScheduler
from akv_client.vllm.index import cache_positions
from akv_client.vllm.paths.base import IOPath, PathManager, Reads, Room
from akv_client.vllm.prefill import PrefillTimer

logger = init_logger("vllm.akv")

_QUEUED = (RequestStatus.WAITING, RequestStatus.WAITING_FOR_REMOTE_KVS, RequestStatus.PREEMPTED)
# No further search starts in a step after this time.
_SEARCH_SECONDS_PER_STEP = 0.03
# A request whose lookup is not awaited loses a whole step, so a step waits for this part of its duration.
_LOOKUP_WAIT_FRACTION = 1 / 4


@dataclass
class _Step:
    """One call of vLLM's `schedule`. Times are in seconds.

    Attributes:
        lookup_wait: The time for which it may still wait for lookups.
        search_deadline: The `time.monotonic()` value after which it starts no search.
        reached: The requests that vLLM has asked about.
    """

    lookup_wait: float
    search_deadline: float = math.inf
    reached: set[str] = field(default_factory=set)


class RestoreScheduler(FrameworkScheduler, ABC):
    """vLLM's offloading scheduler, with the planner deciding which hits on the cards are loaded, and when.

    It runs on the scheduler's thread. A step waits for lookups for at most `_SEARCH_SECONDS_PER_STEP`,
    and never for a load or a store.
    """

    manager: PathManager

    def __init__(
        self, path: IOPath, config: VllmConfig, kv_config: KVCacheConfig, cache: KVCacheManager
    ) -> None:
        super().__init__(path, config, kv_config)
        self.bind_core_block_ids(cache.get_block_ids)
        if not self.manager.loads_into_host:  # A load from a slow card would hold up the others.
            self.allow_overlapping_loads()
        self._path = path
        self._planner = RestorePlanner(always_load=path.store.options.always_load)
        self._timer = PrefillTimer(self._planner.cost)
        self._device_cache = cache
        groups = kv_config.kv_cache_groups
        limits = [(group.block_size, group.max_allocated_blocks_per_request(config)) for group in groups]
        usable_blocks = kv_config.num_blocks - 1  # One is a null block.
        self._device = DeviceAdmission(path.geometry, usable_blocks, limits)
        self._step_tokens = config.scheduler_config.max_num_batched_tokens
        self._current_step: _Step | None = None
        self._step_ended_at = -math.inf

    @abstractmethod
    def _identify(self, request: Request) -> bool:
        """Add a request without blocks to the index, unless it bypasses the cache. False means not yet."""

    def _prompt_of(self, request: Request) -> Prompt | None:
        index = self._path.index
        return index.prompts[request.request_id] if index.serves(request.request_id) else None

    # A request's life

    @override
    def on_new_request(self, request: Request) -> None:
        super().on_new_request(request)
        is_probe = ProbeSalt.parse(request.cache_salt) is not None
        self._planner.add(request.request_id, request.num_tokens, is_forced=is_probe)

    @override
    def get_num_new_matched_tokens(
        self, request: Request, num_computed_tokens: int, max_num_new_tokens: int | None = None
    ) -> tuple[int | None, bool]:
        """Find the tokens after `num_computed_tokens` that the request can load.

        Returns:
            The number of tokens, and True if there are any, because loads are asynchronous. None in place of
            the number makes vLLM ask again in a later step: a lookup or a restore into the pool is running,
            or the request has to wait its turn.
        """
        request_id = request.request_id
        self._step().reached.add(request_id)
        prompt = self._prompt_of(request)
        if prompt is None:
            self.manager.drop(request_id)  # It may have begun a restore under earlier weights.
            self._planner.apply(request_id, events.NothingToRead(_prefill(request, num_computed_tokens)))
            return super().get_num_new_matched_tokens(request, num_computed_tokens)[0], False

        tokens = self._offer(request, prompt, num_computed_tokens, max_num_new_tokens)
        if tokens is None or not self.manager.admit(
            self.requests[request_id], tokens, self.requests.values()
        ):
            return None, False
        may_go_on = self._device_admits(request) if tokens else not self._holds_prefill(request_id)
        return (tokens, tokens > 0) if may_go_on else (None, False)

    @override
    def update_state_after_alloc(
        self, request: Request, blocks: KVCacheBlocks, num_external_tokens: int
    ) -> None:
        if self.manager.loads_into_host:
            cache_positions(self.requests[request.request_id].make_req_context())
        super().update_state_after_alloc(request, blocks, num_external_tokens)
        if not num_external_tokens:  # Another connector may have served it.
            self.manager.drop(request.request_id)
        if request.request_id in self._planner.restores:  # vLLM may allocate for one that was aborted.
            self._planner.apply(request.request_id, events.Allocated(loads=num_external_tokens > 0))

    @override
    def request_finished(
        self, request: Request, block_ids: tuple[list[int], ...]
    ) -> tuple[bool, dict[str, object] | None]:
        self._planner.remove(request.request_id)
        result: tuple[bool, dict[str, object] | None] = super().request_finished(request, block_ids)
        return result

    # A step

    def _step(self) -> _Step:
        """Return the current step. Its first call collects the path's progress, and judges the hits."""
        if self._current_step is None:
            self._timer.poll()
            now = time.monotonic()
            duration = max(now - self._step_ended_at, self._timer.seconds_in_flight)
            self._current_step = _Step(min(duration * _LOOKUP_WAIT_FRACTION, _SEARCH_SECONDS_PER_STEP))
            self._poll_path()
            self._planner.set_rates(self.manager.load_rates())
            for request_id, restore in list(self._planner.hits.items()):
                # vLLM may allocate a load's blocks a step before it starts the load.
                has_blocks = self.requests[request_id].req.status is RequestStatus.WAITING_FOR_REMOTE_KVS
                if restore.state is State.LOADING or not has_blocks:
                    self._judge(request_id)
        return self._current_step

    @override
    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> KVConnectorMetadata:
        """End a step: note what it computes, start lookups for queued requests, and list the new jobs."""
        self._step()
        for request_id in self._planner.restores.keys() & (scheduler_output.preempted_req_ids or ()):
            if self._planner.restores[request_id].state is State.COMPUTING:  # It may be loading again.
                self._planner.apply(request_id, events.Preempted(_prefill(self.requests[request_id].req, 0)))
        self._note_prefills(scheduler_output)
        if scheduler_output.total_num_scheduled_tokens:  # A paused engine must start nothing.
            self._look_ahead()
        metadata = super().build_connector_meta(scheduler_output)
        self._current_step = None
        self._step_ended_at = time.monotonic()
        return metadata

    def _note_prefills(self, output: SchedulerOutput) -> None:
        prefills = []
        for request_id, tokens in output.num_scheduled_tokens.items():
            restore = self._planner.restores[request_id]
            if not restore.prefill:
                continue
            request = self.requests[request_id].req
            span = range(request.num_computed_tokens, request.num_computed_tokens + tokens)
            prefills.append((request, span))
            self._planner.apply(request_id, events.Scheduled(range(span.stop, request.num_tokens)))
            if prompt := self._path.index.prompts.get(request_id):
                prompt.count_unused_hits(span.start, restore.miss_reason)
        self._timer.on_scheduled(prefills)

    def _look_ahead(self) -> None:
        """Let lookups, and loads into a pool, run while the GPU is busy with older requests."""
        step = self._step()
        states = (State.SEARCHING, State.QUEUED) if self.manager.loads_into_host else (State.SEARCHING,)
        unfinished = [name for name, restore in self._planner.restores.items() if restore.state in states]
        for request_id in unfinished:
            if time.monotonic() > step.search_deadline:
                return
            request = self.requests[request_id].req
            has_no_blocks = request.status is RequestStatus.WAITING and not request.num_computed_tokens
            if request_id in step.reached or not has_no_blocks or not self._identify(request):
                continue
            prompt = self._prompt_of(request)
            if prompt is None:
                self._planner.apply(request_id, events.NothingToRead(_prefill(request, 0)))
            elif self._may_search(request_id, prompt):
                self._search(request, prompt, self._tokens_on_device(request), None)

    def _tokens_on_device(self, request: Request) -> int:
        if not self._device_cache.prefix_cache_lookup_enabled(request):
            return 0
        _, tokens, _ = self._device_cache.coordinator.find_longest_cache_hit(
            request.block_hashes, request.get_max_cache_hit_length(), request.num_tokens
        )
        return int(tokens - tokens % self._path.geometry.alignment)

    @override
    def update_connector_output(self, connector_output: KVConnectorOutput) -> None:
        super().update_connector_output(connector_output)
        self._poll_path()

    @override
    def reset_cache(self) -> None:
        super().reset_cache()
        for request_id, restore in list(self._planner.restores.items()):
            if restore.state is not State.COMPUTING:
                tokens = self.requests[request_id].req.num_tokens
                self._planner.add(request_id, tokens, is_forced=restore.is_forced)

    # Searches

    def _offer(self, request: Request, prompt: Prompt, on_device: int, limit: int | None) -> int | None:
        """Return the tokens that a request can load now, or None. Search only if that can have changed."""
        request_id = request.request_id
        restore = self._planner.hits.get(request_id)
        if restore and restore.at_stake.stop <= on_device:  # Another request has computed it meanwhile.
            self._give_up(request_id, LoadMiss.DECLINED)
        offer = self._planner.restores[request_id].offer
        if offer and offer.on_device == on_device:
            request.shared_prefix_boundary = offer.junction
            return offer.tokens
        if not self._may_search(request_id, prompt):
            return None
        tokens = self._search(request, prompt, on_device, limit)
        if tokens:
            self._planner.apply(request_id, events.Offered(on_device, tokens, request.shared_prefix_boundary))
        return tokens

    def _may_search(self, request_id: str, prompt: Prompt) -> bool:
        restore = self._planner.restores[request_id]
        if not restore.may_search or time.monotonic() > self._step().search_deadline:
            return False
        if self.requests[request_id].transfer_jobs:  # Its stores from before a preemption.
            return False
        if restore.state is State.QUEUED and self.manager.loads_into_host and not self._may_start(request_id):
            return False
        return prompt.finish_lookup()

    def _search(self, request: Request, prompt: Prompt, on_device: int, limit: int | None) -> int | None:
        """Run vLLM's search, and start what it has to wait for. Returns the tokens that are ready to load."""
        request_id = request.request_id
        step = self._step()
        step.search_deadline = min(step.search_deadline, time.monotonic() + _SEARCH_SECONDS_PER_STEP)
        restore = self._planner.restores[request_id]
        junction = request.shared_prefix_boundary
        longest = min(self.manager.max_restore_tokens(), request.num_tokens if limit is None else limit)
        self.manager.begin_search(prompt, on_device, restore.load_limit)
        tokens: int | None = super().get_num_new_matched_tokens(request, on_device, longest)[0]
        keys = self.manager.end_search()

        if prompt.needs_lookup:
            request.shared_prefix_boundary = junction  # The search may have set one from provisional misses.
            prompt.start_lookup(on_device)
            self._planner.apply(request_id, events.LookupStarted(_prefill(request, on_device)))
            return self._search(request, prompt, on_device, limit) if self._await_lookup(prompt) else None

        reads = self.manager.plan_reads(keys)
        if tokens is None or reads is None:
            self._planner.apply(request_id, events.Blocked(restore.prefill))
            return None
        # A load straight to the device has no place in its card's queue until vLLM reaches the request.
        can_queue = self.manager.loads_into_host or request_id in step.reached
        if not (reads.keys and can_queue):
            return tokens if self._get_ready(request, keys, on_device + tokens) else None

        self._queue(request, prompt.card, reads, range(on_device, on_device + tokens))
        if not self._judge(request_id):  # The pool may still have a part of it.
            return self._search(request, prompt, on_device, limit)
        if self.manager.loads_into_host:
            self._load_into_pool(request_id, keys)
        return None if self.manager.loads_into_host else tokens

    def _get_ready(self, request: Request, keys: Sequence[OffloadKey], cached_tokens: int) -> bool:
        """End a search that starts no read. Returns False if others are still writing its chunks."""
        request_id = request.request_id
        context = self.requests[request_id].make_req_context()
        # Until vLLM reaches the request, it would only keep the pool's room from others.
        is_ready = request_id not in self._step().reached or self.manager.hold(keys, context)
        event = events.NothingToRead if is_ready else events.Blocked
        self._planner.apply(request_id, event(_prefill(request, cached_tokens)))
        return is_ready

    def _await_lookup(self, prompt: Prompt) -> bool:
        step = self._step()
        started = time.monotonic()
        if step.lookup_wait <= 0 or started > step.search_deadline:
            return False
        is_finished = prompt.finish_lookup(step.lookup_wait)
        waited = time.monotonic() - started
        step.lookup_wait -= waited
        step.search_deadline += waited
        return is_finished

    # Hits on the cards

    def _queue(self, request: Request, card: int, reads: Reads, span: range) -> None:
        # The pool may have the first chunks. A checkpoint alone saves the whole span.
        tokens = self._path.geometry.prefix_tokens(map(get_offload_group_idx, reads.keys)) or len(span)
        size = len(reads.keys) * self._path.buffer.row_bytes
        hit = events.CardHit(card, size, span[-tokens:], reads.pool_chunks)
        self._planner.apply(
            request.request_id, events.HitFound(_prefill(request, span.stop), hit, time.monotonic())
        )

    def _judge(self, request_id: str) -> bool:
        """Ask the planner about a hit, and return False if it was declined."""
        verdict = self._planner.judge(request_id, time.monotonic())
        if verdict is None:
            return True
        level = logging.DEBUG if verdict.loads else logging.INFO
        logger.log(level, "akv: request %s %s", request_id, verdict)
        if verdict.loads:
            self._planner.apply(request_id, events.Accepted(verdict.rate))
        else:
            self._path.store.stats.record("declined_loads", 1)
            self._give_up(request_id, LoadMiss.DECLINED)
        return verdict.loads

    def _may_start(self, request_id: str) -> bool:
        """Return True if a QUEUED request may load into the pool now. It fails if the pool is stuck."""
        if not self._planner.is_due(request_id):
            return False
        hit = self._planner.hits[request_id].card_hit
        room = self.manager.find_room(request_id, hit, early=request_id not in self._step().reached)
        if room is Room.NEVER:
            self._fail(request_id)
        return room is Room.NOW

    def _load_into_pool(self, request_id: str, keys: Sequence[OffloadKey]) -> None:
        context = self.requests[request_id].make_req_context()
        restore = self._planner.hits[request_id]
        if not self._may_start(request_id):
            self.manager.hold((), context)  # Two requests that waited while holding room could deadlock.
        elif self.manager.start_load(keys, context, restore.card_hit, restore.queued_at):
            self._planner.apply(request_id, events.LoadStarted())
        else:
            self._fail(request_id)

    def _poll_path(self) -> None:
        for request_id, event in self.manager.poll():
            before = self._planner.restores.get(request_id)
            if before:
                self._note_failure(request_id, self._planner.apply(request_id, event))
            if before and before.hit and isinstance(event, events.LoadEnded) and event.has_stalled:
                # Otherwise each would wait for a timeout of its own.
                for other_id, other in self._planner.on_card(before.hit.card).items():
                    if other.state is State.QUEUED:
                        self._fail(other_id)
            if isinstance(event, events.LoadEnded | events.Copied):
                self._unblock_all()

    def _unblock_all(self) -> None:
        blocked = [name for name, other in self._planner.restores.items() if other.state is State.BLOCKED]
        for request_id in blocked:
            self._planner.apply(request_id, events.Unblocked())

    def _fail(self, request_id: str) -> None:
        """Give up a QUEUED hit, because of a fault."""
        chunks = self._planner.hits[request_id].remaining // self._path.buffer.row_bytes
        self._path.store.stats.record("load_failed_blocks", chunks)
        self._give_up(request_id, LoadMiss.FAILED)

    def _give_up(self, request_id: str, reason: LoadMiss) -> None:
        restore = self._planner.apply(request_id, events.GivenUp(reason))
        if restore.state is State.STOPPING:
            self.manager.cancel_load(request_id)
        self._note_failure(request_id, restore)

    def _note_failure(self, request_id: str, restore: Restore) -> None:
        if restore.miss_reason is LoadMiss.FAILED and (prompt := self._path.index.prompts.get(request_id)):
            prompt.distrust_card()

    # Admission to the device

    def _device_admits(self, request: Request) -> bool:
        geometry = self._path.geometry
        if not any(map(geometry.is_trailing, geometry.groups)):  # vLLM's reservations cover full attention.
            return True
        queued = (state.req for state in self.requests.values() if state.req.status in _QUEUED)
        restored = [other.num_tokens for other in queued if other.num_computed_tokens]
        return self._device.admits(request.num_tokens, restored)

    def _holds_prefill(self, request_id: str) -> bool:
        now = time.monotonic()
        is_long = len(self._planner.restores[request_id].prefill) > self._step_tokens
        if not is_long or not self._planner.holds_prefill(request_id, self._step().reached, now):
            return False
        self._planner.apply(request_id, events.Held(now))
        return True


def _prefill(request: Request, cached_tokens: int) -> range:
    """Return the positions that a request computes. The last token is never taken from a cache."""
    return range(min(cached_tokens, request.num_tokens - 1), request.num_tokens)
