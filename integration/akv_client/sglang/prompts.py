"""Counts each prompt from SGLang's own figures, so that the two counts are equal."""

from __future__ import annotations

import math
from collections.abc import Hashable, Mapping
from typing import Any

from sglang.srt import runtime_context
from sglang.srt.managers.utils import is_health_check_generate_req
from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig

from akv_client.sglang.page_identity import name_settings
from akv_client.sglang.tenants import RequestTenants
from akv_client.usage.meter import Engine, Meter, Prompt


class PromptCounter:
    """Reports for one engine, on its first rank. Only `note_hit` may be called off the scheduler's thread."""

    def __init__(self, meter: Meter, config: HiCacheStorageConfig, tenants: RequestTenants) -> None:
        self._tenants = tenants
        self._meter = meter
        self._config = config
        self._parts: Mapping[str, str] = {}
        self._min_tokens = 0
        self._near_ends: dict[Hashable, tuple[int, int]] = {}

    def announce(self, scheduler: Any, parts: Mapping[str, str], page_bytes: float) -> None:
        """Publish the fingerprint if it is new. `page_bytes` is this rank's share of a KV page."""
        if parts == self._parts:
            return
        self._parts = parts
        tree = scheduler.tree_cache
        # SGLang looks up whole pages, and never the last token of a prompt.
        self._min_tokens = math.ceil(tree.prefetch_threshold / tree.page_size) * tree.page_size + 1
        token_bytes = page_bytes * self._config.tp_size * self._config.pp_size / tree.page_size
        own_tokens = max(scheduler.max_total_num_tokens, tree.cache_controller.mem_pool_host.size)
        engine = Engine(
            model=runtime_context.get_serving().served_model_name,
            settings=name_settings(self._config, tree.page_size),
            kv_bytes=int(own_tokens * token_bytes),
            min_tokens=self._min_tokens,
        )
        self._meter.announce(engine, parts)

    def note_hit(self, handle: Hashable, memory_end: int, own_end: int) -> None:
        """Record `Prompt.memory_end` and `Prompt.own_end` of a request's latest hit."""
        self._near_ends[handle] = (memory_end, own_end)

    def forget(self, handle: Hashable) -> None:
        self._near_ends.pop(handle, None)

    def count(self, batch: Any) -> None:
        """Count the prompts that a prefill step begins. Call this before SGLang finishes their requests."""
        for request in batch.reqs:
            if not hasattr(request, "akv_is_counted") and not is_health_check_generate_req(request):
                request.akv_is_counted = True
                prompt = self._describe(request)
                self._meter.count_prompt(prompt)
                self._meter.count_saving(prompt.restored, prompt.tenant)

    def flush(self) -> None:
        self._meter.flush()

    def _describe(self, request: Any) -> Prompt:
        tokens = request.origin_input_ids
        cached = request.cached_tokens_device + request.cached_tokens_host + request.cached_tokens_storage
        memory_end, own_end = self._near_ends.pop(request.cache_request_handle, (0, 0))
        return Prompt(
            tokens=len(tokens),
            cached=cached,
            restored=range(cached - request.cached_tokens_storage, cached),
            memory_end=memory_end,
            own_end=own_end,
            prefix=hash((request.extra_key, request.cache_salt, *tokens[: self._min_tokens - 1])),
            tenant=self._tenants.of_request(request),
        )
