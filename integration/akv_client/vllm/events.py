"""Announces stored blocks in vLLM's KV events, which routers follow."""

from __future__ import annotations

from vllm.config import VllmConfig
from vllm.distributed.kv_events import BlockStored
from vllm.v1.core.kv_cache_utils import maybe_convert_block_hash
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.request import Request

from akv_client.chunks.geometry import Geometry, Span
from akv_client.vllm import compat


def describe_stored(
    config: VllmConfig,
    kv_config: KVCacheConfig,
    hash_tokens: int,
    geometry: Geometry,
    request: Request,
    span: Span,
) -> BlockStored:
    """Return the event for a stored span, in vLLM's own blocks and hashes.

    No event of removal follows, because a card evicts without telling anyone.
    """
    block_tokens = geometry.groups[span.group].block_tokens
    starts = range(span.start, span.end, block_tokens)

    def hash_until(end: int) -> object:
        return maybe_convert_block_hash(request.block_hashes[end // hash_tokens - 1]) if end else None

    adapter = request.lora_request
    return BlockStored(
        block_hashes=[hash_until(start + block_tokens) for start in starts],
        parent_block_hash=hash_until(span.start),
        token_ids=list(request.all_token_ids[span.start : span.end]),
        block_size=block_tokens,
        lora_id=adapter.adapter_id if adapter else None,
        lora_name=adapter.name if adapter else None,
        medium="STORAGE",
        **compat.event_fields(kv_config, span.group),
        **compat.event_inputs(config, request, starts),
    )
