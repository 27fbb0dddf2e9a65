"""Makes vLLM compute and store the checkpoints that `akv_client.offload.checkpoints` chooses."""

from __future__ import annotations

import copy
from collections.abc import Mapping

from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.state import RequestOffloadState
from vllm.logger import init_logger
from vllm.utils.math_utils import round_up
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.request import Request

from akv_client.offload.checkpoints import Checkpoints, storable_tokens
from akv_client.offload.chunks import Geometry

logger = init_logger("vllm.akv")


class Checkpointer:
    """Moves each request's junction along its checkpoints, and holds back its newest tokens."""

    def __init__(
        self, config: VllmConfig, kv_config: KVCacheConfig, geometry: Geometry, interval: int
    ) -> None:
        retention = config.cache_config.prefix_cache_retention_interval
        self._interval: int = retention or round_up(interval, geometry.alignment)
        self._has_states = kv_config.has_mamba_layers
        self._lookahead_tokens = config.num_prefill_lookahead_tokens
        self._checkpoints: dict[str, Checkpoints] = {}
        self._requested_limits: dict[str, int | None] = {}
        if self._interval and any(group.trailing_chunks for group in geometry.groups.values()):
            logger.info("akv: storing a checkpoint every %d tokens", self._interval)

    def framework_config(self, config: VllmConfig) -> VllmConfig:
        """Return a copy that makes the framework store periodic windows, but not the device's cache."""
        if config.cache_config.prefix_cache_retention_interval != 0 or self._has_states:
            return config
        config = copy.copy(config)
        config.cache_config = copy.copy(config.cache_config)
        config.cache_config.prefix_cache_retention_interval = self._interval
        return config

    def plan(self, request: Request, computed_tokens: int, can_store: bool) -> None:
        """Choose the checkpoints of a prefill that starts at `computed_tokens`."""
        if not (self._has_states and self._interval and can_store):
            self._checkpoints.pop(request.request_id, None)
            return
        # vLLM ends no step on the last tokens of a prefill, and would never get past a checkpoint there.
        last_tokens = range(request.num_tokens - max(1, self._lookahead_tokens), request.num_tokens)
        checkpoints = Checkpoints(self._interval, request.shared_prefix_boundary, last_tokens)
        self._checkpoints[request.request_id] = checkpoints
        request.shared_prefix_boundary = checkpoints.next_after(computed_tokens)

    def before_stores(self, output: SchedulerOutput, states: Mapping[str, RequestOffloadState]) -> None:
        """Hold back the newest tokens of each reply, until `after_stores`."""
        for request_id in output.num_scheduled_tokens:
            state = states[request_id]
            if state.config.retention_interval is None:  # Every block is a checkpoint.
                return
            limit = storable_tokens(state.req.num_prompt_tokens, state.req.num_tokens, self._interval)
            requested = self._requested_limits[request_id] = state.max_offload_tokens
            state.max_offload_tokens = limit if requested is None else min(limit, requested)

    def after_stores(self, output: SchedulerOutput, states: Mapping[str, RequestOffloadState]) -> None:
        """Lift the limits, and aim at the next checkpoints."""
        for request_id, limit in self._requested_limits.items():
            states[request_id].max_offload_tokens = limit
        self._requested_limits.clear()
        for request_id, scheduled_tokens in output.num_scheduled_tokens.items():
            if checkpoints := self._checkpoints.get(request_id):
                request = states[request_id].req
                # A state is handed over only once its tokens are hashed, which lags behind during a reply.
                hashed_tokens = len(request.block_hashes) * states[request_id].config.tokens_per_hash
                passed = min(request.num_computed_tokens + scheduled_tokens, hashed_tokens)
                request.shared_prefix_boundary = checkpoints.next_after(passed)
        for request_id in output.finished_req_ids:
            self._checkpoints.pop(request_id, None)
