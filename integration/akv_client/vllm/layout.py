"""The arrangement of a chunk's bytes, which engines must agree on to share it."""

from __future__ import annotations

import copy
from dataclasses import dataclass, replace

import torch
import vllm
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.utils import get_current_attn_backends
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.canonical_mapping import (
    derive_canonical_mappings,
)
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.config import build_offloading_config
from vllm.model_executor.layers.mamba.mamba_utils import get_conv_state_layout
from vllm.platforms import current_platform
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.kv_offload.config import OffloadingConfig

from akv_client.chunks.geometry import Geometry, Group
from akv_client.connector_options import OffloadOptions
from akv_client.host_memory.rows import padded_slice_bytes
from akv_client.identity.keys import fingerprint

_PER_RANK_FIELDS = ("num_kv_heads", "page_size_padded")


@dataclass(frozen=True)
class Sharding:
    """The division of a chunk among the ranks.

    Attributes:
        slices: Slices per chunk. Each is one value in akv.
        slice_bytes: The size of that value, which may end in padding.
        ranks_per_slice: The number of consecutive ranks that use one slice.
        canonical: True if the only slice has all KV heads, in an order that no parallel size changes.
    """

    slices: int
    slice_bytes: int
    ranks_per_slice: int
    canonical: bool = False

    @property
    def chunk_bytes(self) -> int:
        return self.slices * self.slice_bytes


def offloading_config(
    config: VllmConfig, kv_config: KVCacheConfig, options: OffloadOptions
) -> OffloadingConfig:
    """Describe the engine to the offloading framework."""
    transfer = config.kv_transfer_config
    assert transfer is not None
    settings = {
        "access_mode": "read" * transfer.is_kv_consumer + "write" * transfer.is_kv_producer,
        "canonical_layout": True,  # Makes vLLM tell whether it is possible. The `Sharding` decides.
        "offload_prompt_only": options.offload_prompt_only,
        "self_describing_kv_events": options.self_describing_kv_events,
    }
    config = copy.copy(config)
    config.kv_transfer_config = replace(transfer, kv_connector_extra_config=settings)
    return build_offloading_config(config, kv_config)


def geometry_of(offloading: OffloadingConfig) -> Geometry:
    """Return the engine's division of prompts into chunks."""
    groups = {
        group.group_id: Group(group.tokens_per_block, group.sliding_window_size_in_chunks)
        for group in offloading.groups
    }
    return Geometry(groups, offloading.cache.tokens_per_hash)


def rank_sharding(offloading: OffloadingConfig, kv_config: KVCacheConfig) -> Sharding:
    """Return the sharding in which a slice is a rank's own bytes. Ranks with equal KV share one."""
    replicas = kv_config.kv_tp_replicas if offloading.parallel.pcp_size == 1 else 1
    slices = offloading.parallel.world_size // replicas
    return Sharding(slices, padded_slice_bytes(offloading.worker_kv_bytes_per_block, slices), replicas)


def canonical_sharding(
    config: VllmConfig,
    offloading: OffloadingConfig,
    kv_config: KVCacheConfig,
    kv_caches: dict[str, torch.Tensor],
) -> Sharding | None:
    """Return the sharding that engines of all tensor parallel sizes have in common, if the model has one.

    A rank that holds all KV heads has the same bytes in this sharding as in its own.

    Returns:
        A sharding with one slice per chunk. None if the cache's layout is not LBHNC, or a layer's pages are
        padded or depend on the parallel size.
    """
    if not offloading.parallel.is_parallelism_agnostic or offloading.kv_cache_layout != "LBHNC":
        return None
    mappings = derive_canonical_mappings(config, kv_config, kv_caches)
    head_shards = 1
    for group in kv_config.kv_cache_groups:
        for layer, spec in group.kv_cache_specs.items():
            mapping = mappings.get(layer)
            if mapping is None or not mapping.parallelism_agnostic:
                return None
            if mapping.local_page_size_bytes != spec.page_size_bytes:  # Canonical pages have no padding.
                return None
            head_shards = max(head_shards, mapping.canonical_page_size_bytes // spec.page_size_bytes)
    chunk_bytes = head_shards * offloading.worker_kv_bytes_per_block
    return Sharding(1, chunk_bytes, offloading.parallel.world_size, canonical=True)


def describe_worker(
    config: VllmConfig, kv_config: KVCacheConfig, kv_caches: dict[str, torch.Tensor], sharding: Sharding
) -> dict[str, bytes]:
    """Hash the parts of the fingerprint that only a worker knows, such as its hardware and KV layout.

    Returns:
        32 bytes for each part, by name.
    """
    hardware: list[object] = [current_platform.device_name]
    if current_platform.is_cpu():
        hardware += [torch.backends.cpu.get_cpu_capability(), torch.cpu._is_amx_tile_supported()]
    else:
        hardware.append(current_platform.get_device_capability())

    parallel = config.parallel_config
    layout: list[object] = [kv_config.kv_cache_layout, get_conv_state_layout()]
    per_rank: list[object] = [
        parallel.tensor_parallel_size,
        parallel.pipeline_parallel_size,
        parallel.prefill_context_parallel_size,
        parallel.decode_context_parallel_size,
        parallel.cp_kv_cache_interleave_size,
    ]
    for number, group in enumerate(kv_config.kv_cache_groups):
        for layer, spec in group.kv_cache_specs.items():
            fields = dict(vars(spec))
            per_rank += [fields.pop(name, None) for name in _PER_RANK_FIELDS]
            if layer in kv_caches:
                per_rank.append(kv_caches[layer].shape[1:])
            layout.append([number, layer, type(spec).__name__, fields])

    parts = {
        "vllm": vllm.__version__,
        "hardware": hardware,
        "attention_backend": sorted(backend.get_name() for backend in get_current_attn_backends(config)),
        "layout": layout,
        "sharding": [sharding.slices, sharding.slice_bytes, None if sharding.canonical else per_rank],
    }
    return {name: fingerprint(part) for name, part in parts.items()}
