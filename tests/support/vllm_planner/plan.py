"""The steps of an engine's start that decide the layout of its KV cache."""

from __future__ import annotations

from typing import Any

import torch
from akv_client.vllm import compat
from akv_client.vllm.chunks.geometry import Geometry, Span, choose_chunk_tokens, largest_slices
from akv_client.vllm.layout import find_pages
from akv_client.vllm.support import check_supported
from vllm.config import KVTransferConfig, VllmConfig, set_current_vllm_config
from vllm.distributed.kv_transfer.kv_connector.utils import get_current_attn_backends
from vllm.engine.arg_utils import EngineArgs
from vllm.v1.attention.backends.utils import get_supported_kv_cache_layouts, resolve_kv_cache_layout
from vllm.v1.core.kv_cache_planning import get_global_kv_cache_groups, plan_kv_cache
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.worker.gpu.attn_utils import get_kv_cache_layer_configs
from vllm.v1.worker.utils import allocate_kv_cache

from bench.vllm.emulated.real_layers import register_real_layers

_MEMORY_BYTES = 1 << 44


def plan(flags: dict[str, Any]) -> dict[str, int]:
    """Return the chunks that the connector stores for an engine with these flags."""
    return measure_chunks(*plan_engine(flags))


def create_arguments(flags: dict[str, Any]) -> EngineArgs:
    """Return the arguments of an engine that needs no files but its `config.json`."""
    return EngineArgs(
        skip_tokenizer_init=True, enforce_eager=True, language_model_only=True, load_format="dummy", **flags
    )


def plan_engine(flags: dict[str, Any]) -> tuple[VllmConfig, KVCacheConfig]:
    """Return the configuration and the KV cache of an engine's first worker.

    Raises:
        UnsupportedError: akv refuses the engine.
    """
    connector = KVTransferConfig(
        kv_connector="OffloadingConnector", kv_connector_module_path="akv_client.vllm", kv_role="kv_both"
    )
    config = create_arguments(flags | {"kv_transfer_config": connector}).create_engine_config()
    with set_current_vllm_config(config):
        kv_config = _plan_cache(config)
        check_supported(config, kv_config)
    return config, kv_config


def measure_chunks(config: VllmConfig, kv_config: KVCacheConfig) -> dict[str, int]:
    """Return the length of a chunk, and the distinct bytes of all ranks in a chunk and in a checkpoint."""
    layout = config.cache_config.get_resolved_kv_cache_layout()
    caches = allocate_kv_cache(kv_config, torch.device("meta"), layout)
    groups = compat.cache_groups(config, kv_config)
    pages = find_pages(config, kv_config, caches)
    block_bytes = {kv_slice: sum(page.size for page in pages[kv_slice]) for kv_slice in pages}
    tokens = choose_chunk_tokens(groups, largest_slices(block_bytes))
    geometry = Geometry(groups, tokens, slices={})

    def size(spans: list[Span]) -> int:
        return sum(
            geometry.block_count(span) * kv_slice.shards * block_bytes[kv_slice]
            for span in spans
            for kv_slice in block_bytes
            if kv_slice.group == span.group
        )

    # A checkpoint of local attention is largest just before a multiple of the window size.
    end = tokens * ((1 << 16) - 1)
    return {
        "chunk_tokens": tokens,
        "prefix_bytes": size(geometry.prefix(0, tokens)),
        "checkpoint_bytes": size(geometry.checkpoint(0, end)),
    }


def _plan_cache(config: VllmConfig) -> KVCacheConfig:
    register_real_layers(config)
    layers = get_kv_cache_layer_configs(config)
    layouts = get_supported_kv_cache_layouts(get_current_attn_backends(config))
    resolve_kv_cache_layout(config, [[layout.name for layout in layouts]], layers.values())
    groups = get_global_kv_cache_groups(config, [layers])
    _, [worker] = plan_kv_cache(config, [layers], [_MEMORY_BYTES], groups)
    return worker
