"""Makes vLLM compute and store the checkpoints that `akv_client.chunks.checkpoints` chooses.

vLLM has an interval for sliding windows, and the windows that are not wanted are hidden from its stores.
It has none for recurrent states. It does end a step at a request's junction and hand that state over, so
the junction is moved along.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import dataclass

from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.state import RequestOffloadState
from vllm.logger import init_logger
from vllm.utils.math_utils import cdiv, round_down, round_up
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.request import Request

from akv_client.chunks.checkpoints import PREFILL_STRIDE, Checkpoints, storable_tokens
from akv_client.chunks.geometry import Geometry

logger = init_logger("vllm.akv")


@dataclass
class _Progress:
    """A request's checkpoints, and the position of the latest one that it has reached."""

    checkpoints: Checkpoints
    latest: int


class Checkpointer:
    """Steers requests through their checkpoints, and ends each store of a prefill at one.

    For the scheduler's thread only.

    Args:
        interval: Tokens between periodic checkpoints, or 0 for none.
    """

    def __init__(
        self, config: VllmConfig, kv_config: KVCacheConfig, geometry: Geometry, interval: int
    ) -> None:
        retention = config.cache_config.prefix_cache_retention_interval
        self._alignment = geometry.alignment
        self._interval: int = retention or round_up(interval, self._alignment)
        self._keeps_every_block = retention is None
        self._has_states = kv_config.has_mamba_layers
        has_sparse_groups = any(map(geometry.is_trailing, geometry.groups)) and not self._keeps_every_block
        self._is_periodic = self._interval > 0 and (self._has_states or has_sparse_groups)
        self._splits_blocks = config.cache_config.enable_mamba_shared_prefix_checkpoint
        self._lookahead = max(1, config.num_prefill_lookahead_tokens)
        scheduler = config.scheduler_config
        self._step_budget = scheduler.max_num_scheduled_tokens or scheduler.max_num_batched_tokens
        self._prefill_budget = self._step_budget
        self._progress: dict[str, _Progress] = {}
        self._requested_limits: dict[str, int | None] = {}
        if self._is_periodic:
            logger.info(
                "akv: storing a checkpoint every %d tokens of a reply, and about every %d of a prompt",
                self._interval,
                max(PREFILL_STRIDE * self._interval, self._step_budget if self._has_states else 0),
            )

    def framework_config(self, config: VllmConfig) -> VllmConfig:
        """Return the configuration for the offloading framework, which makes it store periodic windows.

        `config` is not modified, so the device's own cache keeps its retention interval.
        """
        if config.cache_config.prefix_cache_retention_interval != 0 or self._has_states:
            return config
        config = copy.copy(config)
        config.cache_config = copy.copy(config.cache_config)
        config.cache_config.prefix_cache_retention_interval = self._interval
        return config

    def plan(self, request: Request, computed_tokens: int, can_store: bool) -> None:
        """Choose the checkpoints of a prefill. For recurrent states, this moves the request's junction.

        Args:
            request: A request that is about to be scheduled.
            computed_tokens: The position at which its prefill starts, after any restore.
            can_store: Its chunks can be stored. Otherwise no step is cut short for a recurrent state.
        """
        if not self._is_periodic or (self._has_states and not can_store):
            self._progress.pop(request.request_id, None)
            return
        junction = request.shared_prefix_boundary
        if self._has_states and not self._splits_blocks:
            junction = round_down(junction, self._alignment)
        checkpoints = Checkpoints(self._interval, request.num_tokens, junction, self._lookahead)
        self._progress[request.request_id] = _Progress(checkpoints, computed_tokens)
        if self._has_states:
            self._move_junction(request, computed_tokens, self._prefill_budget)

    def before_stores(self, output: SchedulerOutput, states: Mapping[str, RequestOffloadState]) -> None:
        """Limit what the step's requests store, until `after_stores`."""
        for request_id, scheduled_tokens in output.num_scheduled_tokens.items():
            state = states[request_id]
            end = state.req.num_computed_tokens + scheduled_tokens
            progress = self._progress.get(request_id)
            if progress and state.req.num_computed_tokens < progress.checkpoints.prefill_end:
                if self._has_states:
                    progress.latest = max(progress.latest, _last_state_handed_over(output, request_id))
                else:
                    _pass_windows(state, progress, end)
            if not self._keeps_every_block:
                limit = self._store_limit(state.req, end)
                requested = state.max_offload_tokens
                self._requested_limits[request_id] = requested
                state.max_offload_tokens = limit if requested is None else min(limit, requested)

    def after_stores(self, output: SchedulerOutput, states: Mapping[str, RequestOffloadState]) -> None:
        """Lift the limits, and prepare the checkpoints of the next step."""
        for request_id, limit in self._requested_limits.items():
            states[request_id].max_offload_tokens = limit
        self._requested_limits.clear()
        if self._has_states:
            self._move_junctions(output, states)
        for request_id in output.finished_req_ids:
            self._progress.pop(request_id, None)

    def _store_limit(self, request: Request, step_end: int) -> int:
        progress = self._progress.get(request.request_id)
        if progress:
            prompt_end = min(request.num_prompt_tokens, progress.checkpoints.prefill_end)
            if step_end < round_down(prompt_end - self._lookahead, self._alignment):
                return int(round_up(progress.latest, self._alignment))
        return storable_tokens(request.num_prompt_tokens, request.num_tokens, self._interval)

    def _move_junctions(self, output: SchedulerOutput, states: Mapping[str, RequestOffloadState]) -> None:
        scheduled = output.num_scheduled_tokens
        decoding = (request_id for request_id in scheduled if _is_decoding(states[request_id].req))
        self._prefill_budget = self._step_budget - sum(scheduled[request_id] for request_id in decoding)
        for request_id in scheduled.keys() & self._progress.keys():
            request = states[request_id].req
            end = request.num_computed_tokens + scheduled[request_id]
            # A state is handed over only once its tokens are hashed, which lags behind during a reply.
            hashed_tokens = len(request.block_hashes) * states[request_id].config.tokens_per_hash
            # vLLM has more limits than the budget. A step that the junction did not end shows them all.
            step = scheduled[request_id] if end < request.shared_prefix_boundary else self._prefill_budget
            self._move_junction(request, min(end, hashed_tokens), step)

    def _move_junction(self, request: Request, position: int, step: int) -> None:
        progress = self._progress[request.request_id]
        next_block = round_up(position + 1, self._alignment)
        step_end = max(next_block, round_down(position + step, self._alignment))
        junction = progress.checkpoints.next_state(position, progress.latest, step_end - position)
        request.shared_prefix_boundary = junction


def _is_decoding(request: Request) -> bool:
    return bool(request.num_computed_tokens >= request.num_tokens - 1)


def _last_state_handed_over(output: SchedulerOutput, request_id: str) -> int:
    blocks = output.kv_connector_block_state
    handed_over = blocks.boundary_state_offloads.get(request_id, []) if blocks else []
    return max((position for _, _, position in handed_over), default=0)


def _pass_windows(state: RequestOffloadState, progress: _Progress, step_end: int) -> None:
    """Note the checkpoints that a prefill's step reaches, and hide the windows between them."""
    position = state.req.num_computed_tokens
    while position < step_end:
        checkpoint = progress.checkpoints.next_window(position)
        if checkpoint >= progress.checkpoints.prefill_end:
            return
        _hide_before_window(state, position, checkpoint)
        if checkpoint <= step_end:
            progress.latest = checkpoint
        position = checkpoint


def _hide_before_window(state: RequestOffloadState, start: int, checkpoint: int) -> None:
    """Keep the blocks from token `start` to the checkpoint's window from being stored."""
    checkpoint = round_down(checkpoint, state.config.alignment_tokens or 1)
    for group, group_state in zip(state.config.kv_group_configs, state.group_states, strict=True):
        window = group.load_window_size_in_chunks(checkpoint)
        if window is not None:
            stop = min(cdiv(checkpoint, group.tokens_per_chunk) - window, len(group_state.block_ids))
            for index in range(cdiv(start, group.tokens_per_chunk), stop):
                group_state.block_ids[index] = 0  # As for a reused block. The device has its own table.
