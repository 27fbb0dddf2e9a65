"""The steps of an engine's start that decide the layout of its KV cache."""

from __future__ import annotations

from typing import Any
from unittest.mock import MagicMock

import torch
from akv_client.vllm import compat
from akv_client.vllm.chunks.geometry import Geometry, Span, choose_chunk_tokens, largest_slices
from akv_client.vllm.layout import find_pages
from akv_client.vllm.support import check_supported
from vllm.config import KVTransferConfig, VllmConfig, set_current_vllm_config
from vllm.distributed import parallel_state
from vllm.distributed.kv_transfer.kv_connector.utils import get_current_attn_backends
from vllm.engine.arg_utils import EngineArgs
from vllm.model_executor.model_loader.utils import initialize_model
from vllm.platforms import current_platform
from vllm.utils.torch_utils import set_default_torch_dtype
from vllm.v1.attention.backends.utils import get_supported_kv_cache_layouts, resolve_kv_cache_layout
from vllm.v1.core.kv_cache_planning import get_global_kv_cache_groups, plan_kv_cache
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.worker.gpu.attn_utils import get_kv_cache_layer_configs
from vllm.v1.worker.utils import allocate_kv_cache

from tests.support.vllm_planner.hopper import WithoutMemory

_MEMORY_BYTES = 1 << 44


def plan(flags: dict[str, Any]) -> dict[str, int]:
    """Return the chunks that the connector stores for an engine with these flags."""
    connector = KVTransferConfig(
        kv_connector="OffloadingConnector", kv_connector_module_path="akv_client.vllm", kv_role="kv_both"
    )
    config = EngineArgs(
        skip_tokenizer_init=True,
        enforce_eager=True,
        language_model_only=True,
        load_format="dummy",
        kv_transfer_config=connector,
        **flags,
    ).create_engine_config()
    _join_groups(config.parallel_config.tensor_parallel_size)
    with set_current_vllm_config(config):
        kv_config = _plan_cache(config)
        check_supported(config, kv_config)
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


def _join_groups(ranks: int) -> None:
    """Mock vLLM's process groups, with this process as the first tensor parallel rank."""
    sizes = {"_WORLD": ranks, "_TP": ranks, "_EP": ranks, "_PP": 1, "_DP": 1, "_PCP": 1, "_DCP": 1}
    for name, size in sizes.items():
        group = MagicMock(world_size=size, rank=0, rank_in_group=0, is_first_rank=True, is_last_rank=True)
        group.device_group.size.return_value = size
        group.device_group.rank.return_value = 0
        setattr(parallel_state, name, group)


def _plan_cache(config: VllmConfig) -> KVCacheConfig:
    with set_default_torch_dtype(config.model_config.dtype), torch.device("meta"), WithoutMemory():
        initialize_model(config)
    current_platform.update_block_size_for_backend(config)
    layers = get_kv_cache_layer_configs(config)
    layouts = get_supported_kv_cache_layouts(get_current_attn_backends(config))
    resolve_kv_cache_layout(config, [[layout.name for layout in layouts]], layers.values())
    groups = get_global_kv_cache_groups(config, [layers])
    _, [worker] = plan_kv_cache(config, [layers], [_MEMORY_BYTES], groups)
    return worker
