"""Takes each request from its arrival to its restore or recompute, with little work in any one step.

vLLM searches a request's chunks one by one, which takes tens of milliseconds for a long prompt. It repeats
that in every step until the hit is ready, and not at all while a prefill fills the steps. Here a search runs
only when its result can have changed, and also for requests that vLLM has not reached yet.
"""

from __future__ import annotations

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from typing_extensions import override
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorMetadata
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.scheduler import (
    OffloadingConnectorScheduler,
    _LookupProbe,
)
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.state import RequestOffloadState
from vllm.v1.core.kv_cache_manager import KVCacheBlocks, KVCacheManager
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.kv_offload.base import OffloadKey, get_offload_group_idx
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import Request, RequestStatus

from akv_client.chunks.prompt import Prompt
from akv_client.identity.probe import ProbeSalt
from akv_client.restore.admission import DeviceAdmission
from akv_client.restore.planner import HashedPrompt, Restore
from akv_client.values import LoadMiss
from akv_client.vllm.paths.base import IOPath, PathManager
from akv_client.vllm.prefill import PrefillObserver

_QUEUED = (RequestStatus.WAITING, RequestStatus.WAITING_FOR_REMOTE_KVS, RequestStatus.PREEMPTED)
# No further search starts in a step after this time.
_SEARCH_SECONDS_PER_STEP = 0.03
# While the GPU is busy with a much longer step, waiting this long for lookups saves their requests a step.
_LOOKUP_WAIT_PER_STEP = 0.02
# A search that has to wait for another request's transfer is repeated when a load ends, or after this many
# times its CPU time.
_SEARCH_BACKOFF = 20
# The longest that a prefill waits for an older request, as a part of its own duration and in seconds.
_MAX_HOLD_FRACTION = 1 / 4
_MAX_HOLD_SECONDS = 1.5
_MAX_HELD_PREFILLS = 8


class _Hit(NamedTuple):
    """A search's result in tokens, which stays valid while the request waits for device blocks."""

    local: int
    external: int
    junction: int


@dataclass
class _Waiting:
    """A request that has no device blocks yet. Times are `time.monotonic()` values.

    Attributes:
        is_prepared: Nothing more can be done for it until vLLM reaches it.
    """

    hit: _Hit | None = None
    next_search: float = 0.0
    is_prepared: bool = False
    held_until: float | None = None


class RestoreScheduler(OffloadingConnectorScheduler, ABC):
    """vLLM's offloading scheduler, with the planner deciding which hits on the cards are loaded, and when.

    It runs on the scheduler's thread. A step waits for lookups for at most `_LOOKUP_WAIT_PER_STEP`,
    and never for a load or a store.
    """

    manager: PathManager

    def __init__(
        self, path: IOPath, config: VllmConfig, kv_config: KVCacheConfig, cache: KVCacheManager
    ) -> None:
        super().__init__(path, config, kv_config)
        self.bind_core_block_ids(cache.get_block_ids)
        self._path = path
        self._planner = path.planner
        self._prefill = PrefillObserver(path.planner)
        self._device_cache = cache
        groups = kv_config.kv_cache_groups
        limits = [(group.block_size, group.max_allocated_blocks_per_request(config)) for group in groups]
        usable_blocks = kv_config.num_blocks - 1  # One is a null block.
        self._device = DeviceAdmission(path.geometry, usable_blocks, limits)
        self._step_tokens = config.scheduler_config.max_num_batched_tokens
        if not self.manager.loads_into_host:
            # The manager decides when a load waits for one that it overlaps.
            self._chunks_being_loaded = None
        self._waiting: dict[str, _Waiting] = {}
        self._reached: set[str] = set()  # The requests that vLLM has asked about in this step.
        self._search_deadline = math.inf
        self._lookup_wait = 0.0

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
        self._waiting[request.request_id] = _Waiting()
        self._planner.backlog[request.request_id] = request.num_tokens
        prompt = HashedPrompt(request.num_tokens, request.block_hashes, self._path.geometry.hash_tokens)
        self._planner.prompts[request.request_id] = prompt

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
        self._begin_step()
        self._reached.add(request.request_id)
        prompt = self._prompt_of(request)
        if prompt is None:
            self._withdraw(request.request_id)  # It may have begun a restore under earlier weights.
            if request.request_id in self._planner.restores:
                return None, False
            return super().get_num_new_matched_tokens(request, num_computed_tokens)[0], False

        waiting = self._waiting.setdefault(request.request_id, _Waiting())
        restore = self._planner.restores.get(request.request_id)
        if restore and restore.end <= num_computed_tokens and not restore.declined:
            self._decline(request.request_id)  # Another request has computed it meanwhile.
        tokens = None
        if waiting.hit and waiting.hit.local == num_computed_tokens:
            tokens = waiting.hit.external
            request.shared_prefix_boundary = waiting.hit.junction
        elif self._may_search(request.request_id, prompt):
            tokens = self._search(request, prompt, num_computed_tokens, max_num_new_tokens)
            waiting.hit = (
                _Hit(num_computed_tokens, tokens, request.shared_prefix_boundary) if tokens else None
            )

        state = self._req_status[request.request_id]
        if tokens is None or not self.manager.admit(state, tokens, self._req_status.values()):
            return None, False
        if tokens and not self._device_admits(request):
            return None, False
        if not tokens and self._holds_prefill(request, waiting):
            return None, False
        return tokens, tokens > 0

    @override
    def update_state_after_alloc(
        self, request: Request, blocks: KVCacheBlocks, num_external_tokens: int
    ) -> None:
        super().update_state_after_alloc(request, blocks, num_external_tokens)
        self._waiting.pop(request.request_id, None)
        if not num_external_tokens:  # Another connector may have served it.
            self._withdraw(request.request_id)

    # A step

    def _begin_step(self) -> None:
        if self._step_region is not None:
            return
        self._acquire_step()
        self._prefill.poll()
        self._lookup_wait = min(_LOOKUP_WAIT_PER_STEP, self._prefill.seconds_in_flight / 10)
        self.manager.update_restores()
        now = time.monotonic()
        for request_id, restore in list(self._planner.restores.items()):
            if restore.declined:
                continue
            # vLLM may allocate a load's blocks a step before it starts the load.
            is_allocated = self._req_status[request_id].req.status is RequestStatus.WAITING_FOR_REMOTE_KVS
            if is_allocated and not restore.started:
                continue
            if not self._planner.is_worth_loading(request_id, now):
                self._decline(request_id)

    @override
    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> KVConnectorMetadata:
        """End a step: forget finished requests, start lookups for queued ones, and list the new jobs."""
        self._begin_step()
        for request_id in scheduler_output.finished_req_ids:
            self._withdraw(request_id)
            self._waiting.pop(request_id, None)
            self._planner.backlog.pop(request_id, None)
            self._planner.prompts.pop(request_id, None)
        for request_id in scheduler_output.num_scheduled_tokens:
            if prompt := self._path.index.prompts.get(request_id):
                prompt.count_unused_hits(self._req_status[request_id].req.num_computed_tokens)
        if scheduler_output.total_num_scheduled_tokens:  # A paused engine must start nothing.
            self._look_ahead()
        metadata = super().build_connector_meta(scheduler_output)
        self._prefill.on_scheduled(scheduler_output, self._req_status)
        self._reached.clear()
        self._search_deadline = math.inf
        return metadata

    @override
    def update_connector_output(self, connector_output: KVConnectorOutput) -> None:
        super().update_connector_output(connector_output)
        if connector_output.finished_recving:
            for waiting in self._waiting.values():
                waiting.next_search = 0

    def _look_ahead(self) -> None:
        """Let lookups, and loads into a pool, run while the GPU is busy with older requests."""
        for request_id, waiting in self._waiting.items():
            request = self._req_status[request_id].req
            is_unreached = request.status is RequestStatus.WAITING and request_id not in self._reached
            if waiting.is_prepared or not is_unreached:
                continue
            if time.monotonic() > self._search_deadline:
                return
            if not self._identify(request):
                continue
            prompt = self._prompt_of(request)
            if prompt is None:
                waiting.is_prepared = True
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
    def reset_cache(self) -> None:
        super().reset_cache()
        self._planner.restores.clear()
        self._waiting = {
            request_id: _Waiting() for request_id in self._waiting if request_id in self._req_status
        }

    # Searches

    def _may_search(self, request_id: str, prompt: Prompt) -> bool:
        now = time.monotonic()
        if now > self._search_deadline or now < self._waiting[request_id].next_search:
            return False
        restore = self._planner.restores.get(request_id)
        if restore and (restore.started or not self._may_start(request_id, restore)):
            return False
        return prompt.finish_lookup()

    def _search(self, request: Request, prompt: Prompt, local_tokens: int, limit: int | None) -> int | None:
        """Run vLLM's search, and start what it has to wait for. Returns the tokens that are ready to load."""
        request_id = request.request_id
        waiting = self._waiting[request_id]
        cpu_before = time.thread_time()
        self._search_deadline = min(self._search_deadline, time.monotonic() + _SEARCH_SECONDS_PER_STEP)
        self._planner.backlog[request_id] = request.num_tokens - local_tokens
        self.manager.before_search(prompt, local_tokens)
        limit = min(self.manager.max_restore_tokens(), request.num_tokens if limit is None else limit)
        declines = prompt.declines
        junction = request.shared_prefix_boundary
        tokens: int | None = super().get_num_new_matched_tokens(request, local_tokens, limit)[0]
        if prompt.needs_lookup:
            request.shared_prefix_boundary = junction  # The search may have set one from provisional misses.
            prompt.start_lookup(local_tokens)
            return self._search(request, prompt, local_tokens, limit) if self._await_lookup(prompt) else None
        if prompt.declines > declines:  # The pool may still have a part of it.
            return self._search(request, prompt, local_tokens, limit)

        if tokens == 0:
            self._planner.restores.pop(request_id, None)
        restore = self._planner.restores.get(request_id)
        waiting.is_prepared = tokens is not None or (restore is not None and restore.started)
        if tokens is None and restore is None:
            waiting.next_search = time.monotonic() + (time.thread_time() - cpu_before) * _SEARCH_BACKOFF
        return tokens

    def _await_lookup(self, prompt: Prompt) -> bool:
        started = time.monotonic()
        if self._lookup_wait <= 0 or started > self._search_deadline:
            return False
        is_finished = prompt.finish_lookup(self._lookup_wait)
        waited = time.monotonic() - started
        self._lookup_wait -= waited
        self._search_deadline += waited
        return is_finished

    @override
    def _lookup_complete_chunks(
        self, req_status: RequestOffloadState, max_num_new_tokens: int | None = None, *, probe: _LookupProbe
    ) -> tuple[int | None, int | None]:
        tokens, junction = super()._lookup_complete_chunks(req_status, max_num_new_tokens, probe=probe)
        # Otherwise only chunks in the pool count towards a junction, and not those on the cards.
        probe.readable_full_attention_boundary = None
        return tokens, junction

    @override
    def _commit_load(
        self, req_status: RequestOffloadState, num_hit_tokens: int, probe: _LookupProbe
    ) -> int | None:
        request_id = req_status.req.request_id
        prompt = self._path.index.prompts[request_id]
        is_early = request_id not in self._reached
        if prompt.needs_lookup:  # vLLM would settle for less.
            return None
        if is_early and not self.manager.loads_into_host:
            return num_hit_tokens

        self._planner.backlog[request_id] -= num_hit_tokens
        keys = self._keys_to_commit(req_status, req_status.num_locally_computed_tokens + num_hit_tokens)
        reads = self.manager.plan_reads(keys, req_status.make_req_context())
        if reads is None or not reads.keys:
            self._planner.restores.pop(request_id, None)
            if reads is None or is_early:
                return None if reads is None else num_hit_tokens
        else:
            restore = self._enqueue(request_id, prompt.card, reads.keys, num_hit_tokens)
            restore.end = req_status.num_locally_computed_tokens + num_hit_tokens
            restore.host_chunks = reads.host_chunks
            restore.is_forced = ProbeSalt.parse(req_status.req.cache_salt) is not None
            if not self._planner.is_worth_loading(request_id, time.monotonic()):
                self._decline(request_id)
                return None
            if not self._may_start(request_id, restore):
                self._release_plan(req_status)  # Two requests that waited while holding room could deadlock.
                return None
        tokens: int | None = super()._commit_load(req_status, num_hit_tokens, probe)
        return tokens

    # Restores

    def _enqueue(self, request_id: str, card: int, keys: Sequence[OffloadKey], hit_tokens: int) -> Restore:
        """Tell the planner of a restore. One that it knows keeps its place and its deadline."""
        restore = Restore(
            card,
            size=len(keys) * self._path.buffer.row_bytes,
            tokens=self._path.geometry.prefix_tokens(map(get_offload_group_idx, keys)) or hit_tokens,
            queued_at=time.monotonic(),
            keeps_prefix=self.manager.loads_into_host,
        )
        if known := self._planner.restores.get(request_id):
            restore.queued_at = known.queued_at
            restore.deadline = known.deadline
            restore.is_partial = known.is_partial
        self._planner.restores[request_id] = restore
        return restore

    def _may_start(self, request_id: str, restore: Restore) -> bool:
        return self.manager.may_start(request_id, restore, early=request_id not in self._reached)

    def _decline(self, request_id: str) -> None:
        self._path.store.stats.record("declined_loads", 1)
        if prompt := self._path.index.prompts.get(request_id):
            prompt.miss_reason = LoadMiss.DECLINED
        if self._planner.restores[request_id].started:
            self.manager.cancel_load(request_id)
        else:
            self._path.index.prompts[request_id].stop_loading()
            self._waiting[request_id].hit = None
        self._planner.decline(request_id)

    def _withdraw(self, request_id: str) -> None:
        restore = self._planner.restores.get(request_id)
        if restore and restore.started:  # It stays until it has ended, so that the request starts no other.
            restore.declined = True
            self.manager.cancel_load(request_id)
        elif restore:
            del self._planner.restores[request_id]

    # Admission to the device

    def _device_admits(self, request: Request) -> bool:
        if not self._sliding_window_groups:  # vLLM's own reservations cover full attention.
            return True
        queued = (state.req for state in self._req_status.values() if state.req.status in _QUEUED)
        restored = [other.num_tokens for other in queued if other.num_computed_tokens]
        return self._device.admits(request.num_tokens, restored)

    def _holds_prefill(self, request: Request, waiting: _Waiting) -> bool:
        """Keep a long prefill from overtaking an almost ready request, which would wait for all of it."""
        tokens = self._planner.backlog[request.request_id]
        # The GPU may idle meanwhile, which it cannot afford if many prefills are waiting.
        if tokens <= self._step_tokens or sum(self._planner.backlog.values()) > _MAX_HELD_PREFILLS * tokens:
            return False
        now = time.monotonic()
        for request_id, state in self._req_status.items():
            if request_id == request.request_id:
                break
            if self._is_almost_ready(state.req, now):
                seconds = tokens / self._planner.prefill.tokens_per_second * _MAX_HOLD_FRACTION
                waiting.held_until = waiting.held_until or now + min(seconds, _MAX_HOLD_SECONDS)
                return now < waiting.held_until
        return False

    def _is_almost_ready(self, request: Request, now: float) -> bool:
        if restore := self._planner.restores.get(request.request_id):
            return self._planner.ends_soon(restore)
        if waiting := self._waiting.get(request.request_id):
            return request.request_id in self._reached and now >= waiting.next_search
        is_copying = bool(self._req_status[request.request_id].transfer_jobs)
        return is_copying and request.status is RequestStatus.WAITING_FOR_REMOTE_KVS
