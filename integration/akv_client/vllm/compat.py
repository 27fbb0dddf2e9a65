"""Everything that differs between vLLM's releases, and every name of vLLM beyond its connector API."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
import vllm
from vllm.config import LoadConfig, ModelConfig, VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorTransferResults
from vllm.lora.request import LoRARequest
from vllm.model_executor.model_loader import _LOAD_FORMAT_TO_MODEL_LOADER
from vllm.v1.core import kv_cache_utils
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.core.kv_cache_manager import KVCacheBlocks
from vllm.v1.core.kv_cache_utils import KVCacheBlock, resolve_dcp_kv_block_size
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig, KVCacheSpec
from vllm.v1.metrics.cache_hit_source import CacheHitSource
from vllm.v1.request import Request

from akv_client.chunks.geometry import Group, Kind
from akv_client.staging.copier import Pages

RELEASE = int(vllm.__version_tuple__[1])

LAYOUT = "LBHNC"
"""The KV cache layout that vLLM's own connectors require too, so that engines with and without them agree."""
WAITS_FOR_BLOCK_FREES = RELEASE >= 31
"""The scheduler asks `has_pending_block_frees` before it preempts a request."""

BlockTables = Sequence[Sequence[KVCacheBlock]]
"""A request's device blocks, by group and position."""


# The KV cache


def cache_groups(config: VllmConfig, kv_config: KVCacheConfig) -> dict[int, Group]:
    """Return the groups that a restore must fill, by id. vLLM rebuilds the others after any hit."""
    groups = {}
    for number, group in enumerate(kv_config.kv_cache_groups):
        if not group.prefix_cacheable:
            continue
        tokens = resolve_dcp_kv_block_size(group, config.parallel_config.decode_context_parallel_size)
        if issubclass(group.manager_cls, managers.FullAttentionManager):
            groups[number] = Group(tokens)
        elif issubclass(group.manager_cls, managers.SlidingWindowManager):
            groups[number] = Group(tokens, Kind.SLIDING, group.sliding_window_reach)
        elif isinstance(params := group.manager_config.params, managers.ChunkedLocalAttentionManager.Params):
            groups[number] = Group(tokens, Kind.LOCAL, params.attention_chunk_size)
        elif issubclass(group.manager_cls, managers.MambaManager):
            groups[number] = Group(tokens, Kind.STATE)
        else:
            raise NotImplementedError(f"akv does not know the KV cache of a {group.manager_cls.__name__}")
    return groups


def layer_specs(kv_config: KVCacheConfig, group: int) -> Mapping[str, KVCacheSpec]:
    """Return this process's layers of a group, by name."""
    specs: Mapping[str, KVCacheSpec] = kv_config.kv_cache_groups[group].kv_cache_specs
    return specs


def layer_pages(tensor: torch.Tensor, spec: KVCacheSpec, blocks: int) -> list[Pages]:
    """Locate a layer's pages, given the tensor that `register_kv_caches` received for it."""
    element_bytes = tensor.element_size()
    offset = int(tensor.storage_offset()) * element_bytes
    stride = tensor.stride(0) * (len(tensor) // blocks) * element_bytes  # A kernel may split each block.
    if stride >= spec.page_size_bytes:
        return [Pages(tensor, offset, spec.page_size_bytes, stride)]
    # The heads lie outside the blocks.
    head_offsets = (offset + head * tensor.stride(1) * element_bytes for head in range(tensor.shape[1]))
    return [Pages(tensor, start, stride, stride) for start in head_offsets]


def page_shape(tensor: torch.Tensor) -> object:
    """Describe the arrangement within a layer's blocks, regardless of their number."""
    return tensor.shape[1:]


def equal_ranks(kv_config: KVCacheConfig) -> int:
    """Return the number of consecutive tensor parallel ranks that hold the same KV."""
    return int(kv_config.kv_tp_replicas)


def block_limits(config: VllmConfig, kv_config: KVCacheConfig) -> list[tuple[int, int]]:
    """Return each group's tokens per block, and the most blocks that a request holds in it."""
    groups = kv_config.kv_cache_groups
    return [(group.block_size, group.max_allocated_blocks_per_request(config)) for group in groups]


def hash_tokens(kv_config: KVCacheConfig) -> int:
    """Return the tokens that each of a request's `block_hashes` adds."""
    assert kv_config.hash_block_size is not None
    return int(kv_config.hash_block_size)


def event_fields(kv_config: KVCacheConfig, number: int) -> dict[str, object]:
    """Return the fields of `BlockStored` that describe a group on shared storage."""
    group = kv_config.kv_cache_groups[number]
    kind = managers.get_kv_cache_kind(group.manager_config, group.kv_cache_specs.values())
    return {
        "group_idx": number,
        "kv_cache_spec_kind": kind.value,
        "kv_cache_spec_sliding_window": getattr(group.manager_config.params, "sliding_window", None),
        "locality": "REMOTE",
    }


def event_inputs(config: VllmConfig, request: Request, starts: range) -> dict[str, object]:
    """Return the fields of `BlockStored` with what the hashes of some blocks cover besides their tokens.

    Args:
        config: The engine's configuration.
        request: The request of the blocks.
        starts: The position of each block. Its step is their size.
    """
    lookahead = lookahead_tokens(config)
    extra_keys = []
    next_tokens = []
    item = 0
    for start in starts:
        end = start + starts.step
        if lookahead:
            generate = kv_cache_utils.generate_lookahead_block_hash_extra_keys
            keys, item = generate(request, start, end, end + lookahead, item)
            next_tokens.append(list(request.all_token_ids[end : end + lookahead]))
        else:
            keys, item = kv_cache_utils.generate_block_hash_extra_keys(request, start, end, item)
        extra_keys.append(keys)
    return {
        "extra_keys": kv_cache_utils.to_event_extra_keys(extra_keys),
        "lookahead_token_ids": next_tokens or None,
    }


# Requests and steps


def lookahead_tokens(config: VllmConfig) -> int:
    """Return the number of further tokens on which a draft model's KV at a position depends."""
    return int(config.num_hash_lookahead_tokens)


def prefill_lookahead_tokens(config: VllmConfig) -> int:
    """Return the distance before the end of a prompt within which the scheduler ends no step."""
    return int(config.num_prefill_lookahead_tokens)


def block_tables(blocks: KVCacheBlocks) -> BlockTables:
    """Return the lists that `update_state_after_alloc` received.

    They are the cache manager's own, so they follow the request until it is preempted or freed.
    """
    tables: BlockTables = blocks.blocks
    return tables


def ignores_connector(request: Request) -> bool:
    """Return True if vLLM schedules a request whatever `get_num_new_matched_tokens` returns."""
    return bool(request.skip_reading_external_kv)


def new_states(output: SchedulerOutput) -> Iterator[tuple[str, int, int, int]]:
    """Yield the request, group, block id and position of each recurrent state that a step keeps."""
    assert output.kv_connector_block_state is not None
    for request_id, states in output.kv_connector_block_state.boundary_state_offloads.items():
        for group, block, position in states:
            yield request_id, group, block, position


def transfer_results(ended: set[str], failed: set[str]) -> KVConnectorTransferResults:
    """Report the requests whose loads have ended, and those of them that failed as a whole."""
    return KVConnectorTransferResults(finished_recving=ended, failed_recving=failed)


def hit_sources(tokens: int) -> dict[CacheHitSource, int]:
    """Attribute restored tokens to storage, in vLLM's metrics."""
    return {CacheHitSource.DISK: tokens} if tokens else {}


# Settings and weights


def settings(config: object, *names: str) -> list[Any]:
    """Read settings that only some releases have. A missing one is None."""
    return [getattr(config, name, None) for name in names]


def config_revision(model: ModelConfig) -> str | None:
    """Return the revision of the repository that has the model's configuration."""
    revision: str | None = getattr(model, "_hf_config_revision", None) or model.revision
    return revision


def compile_factors(config: Any) -> object:
    """Describe an `additional_config` that is not a dictionary."""
    return config.compile_factors() if RELEASE >= 34 else config.compute_hash()


def loader_class(config: LoadConfig) -> type | None:
    """Return the class that loads a model, without creating an instance."""
    loader: type | None = _LOAD_FORMAT_TO_MODEL_LOADER.get(config.load_format)
    return loader


def adapter_in_request(request: LoRARequest) -> tuple[object, Mapping[str, torch.Tensor]] | None:
    """Return the PEFT configuration and the tensors of an adapter without files, which 0.35 introduced."""
    if type(request).__name__ != "_TensorLoRARequest":
        return None
    config, tensors = settings(request, "_peft_config", "_lora_tensors")
    return config, tensors or {}
