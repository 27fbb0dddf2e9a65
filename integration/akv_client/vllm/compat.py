"""Everything that differs between vLLM's releases, and the private names of vLLM that the connector uses.

The code branches on `RELEASE`, with the case for the newest release last. A name that exists only in some
releases is accessed as an attribute of its module, so that the imports succeed in every release.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import vllm
from vllm import envs
from vllm.config import LoadConfig, ModelConfig, VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1 import base
from vllm.lora.request import LoRARequest
from vllm.model_executor.model_loader import _LOAD_FORMAT_TO_MODEL_LOADER
from vllm.multimodal.hasher import MultiModalHasher
from vllm.v1 import kv_cache_interface
from vllm.v1.core import kv_cache_utils
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.core.kv_cache_manager import KVCacheBlocks
from vllm.v1.core.kv_cache_utils import KVCacheBlock
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig, KVCacheSpec
from vllm.v1.request import Request

from akv_client.vllm.chunks.cache_classes import MANAGERS, OMITTED_MANAGERS, OMITTED_SPECS, SPECS
from akv_client.vllm.chunks.geometry import Group, Kind
from akv_client.vllm.interfaces import find_complete_release, find_release
from akv_client.vllm.staging.copier import Pages
from akv_client.vllm.transfer_config import CPU_TIER_SINCE

RELEASE = find_release(vllm.__version__)
"""The minor version of the release whose interfaces this build has, such as 35 for 0.35.1."""
COMPLETE_RELEASE = find_complete_release(vllm.__version__, RELEASE)
"""Replaces `RELEASE` in conditions on a change that no interface reveals, such as a bug fix."""

if TYPE_CHECKING or RELEASE >= 32:
    from vllm.v1.metrics.cache_hit_source import CacheHitSource

LAYOUT = "HND" if RELEASE < 29 else "LBHNC"
"""The required KV cache layout. vLLM's own connectors require it too, so adding one keeps the same layout."""
WAITS_FOR_BLOCK_FREES = RELEASE >= 30
"""True if vLLM's scheduler calls `has_pending_block_frees` before it preempts a request."""
RUNS_RESTORED_FIRST = RELEASE >= 31
"""True if vLLM schedules waiting requests that already hold blocks before other waiting requests."""
ALLOWS_CPU_TIER = CPU_TIER_SINCE[1] <= COMPLETE_RELEASE
"""True if vLLM's CPU tier can be used together with akv."""

BlockTables = Sequence[Sequence[KVCacheBlock]]
"""A request's device blocks, by group and position."""


# Limitations of older releases


class Limit(NamedTuple):
    """A feature that akv supports only from release `since` on. `fix` is the alternative to an upgrade."""

    feature: str
    since: int
    fix: str


def exceeded_limits(config: VllmConfig, kv_config: KVCacheConfig) -> Iterator[Limit]:
    """Yield the features of a configuration that need a newer release."""
    groups = cache_groups(config, kv_config).values()
    is_hybrid = len(kv_config.kv_cache_groups) > 1 or any(group.is_trailing for group in groups)
    # Each engine calculates the scales from its own first batch, so engines cannot share their quantized KV.
    if getattr(config.cache_config, "calculate_kv_scales", False):
        yield Limit("--calculate-kv-scales", 28, "remove that flag")
    # Before 0.30, a connector cannot report a whole load as failed, and receives no recurrent states.
    if RELEASE < 30 and is_hybrid:
        yield Limit("sliding windows and recurrent state", 30, "run this model without a connector")
    # Before 0.33, an in-process engine unmaps the KV cache for sleep while stores may still be reading it.
    if RELEASE < 33 and config.model_config.enable_sleep_mode and not envs.VLLM_ENABLE_V1_MULTIPROCESSING:
        yield Limit("sleep mode in the caller's process", 33, "set VLLM_ENABLE_V1_MULTIPROCESSING=1")
    # If vLLM's block hashes do not cover the draft's lookahead tokens, vLLM drops the last block of each hit.
    # It then keeps windows and states at other positions than akv's checkpoints.
    if is_hybrid and lookahead_tokens(config) > _hashed_lookahead_tokens(config):
        yield Limit("a draft model for a hybrid model", 35, "remove --speculative-config")
    # Only the emulated GPU can check the KV that such ranks restore, and it runs no older release.
    if RELEASE < 36 and config.parallel_config.decode_context_parallel_size > 1:
        yield Limit("decode context parallelism", 36, "remove --decode-context-parallel-size")
    # Cascade attention treats a block as a common prefix if its reference count equals the number of
    # requests. akv's stores take extra references to blocks, which would make that test wrong.
    if not getattr(config.model_config, "disable_cascade_attn", True):
        yield Limit("cascade attention", 35, "remove --no-disable-cascade-attn")
    # `layout.find_shard` describes only how 0.36 divides the KV among these workers.
    if COMPLETE_RELEASE < 36 and config.parallel_config.prefill_context_parallel_size > 1:
        yield Limit("prefill context parallelism", 36, "remove --prefill-context-parallel-size")


# The KV cache


def unknown_caches(kv_config: KVCacheConfig) -> Iterator[type]:
    """Yield the manager or spec classes for which akv does not know what a request needs to resume."""
    module = kv_cache_interface if RELEASE < 35 else managers
    known: Collection[str]
    for number, group in enumerate(kv_config.kv_cache_groups):
        if RELEASE < 35:
            classes = {type(spec) for spec in (_first_spec(group), *layer_specs(kv_config, number).values())}
            known = SPECS if _is_cacheable(group) else OMITTED_SPECS
        else:
            classes = {group.manager_cls}
            known = MANAGERS if _is_cacheable(group) else OMITTED_MANAGERS
        yield from (cls for cls in classes if cls.__module__ != module.__name__ or cls.__name__ not in known)


def cache_groups(config: VllmConfig, kv_config: KVCacheConfig) -> dict[int, Group]:
    """Return the KV cache groups that a restore must fill, by id. There must be no `unknown_caches`."""
    context_size = config.parallel_config.decode_context_parallel_size
    return {
        number: _describe_spec(_first_spec(group)) if RELEASE < 35 else _describe_group(group, context_size)
        for number, group in enumerate(kv_config.kv_cache_groups)
        if _is_cacheable(group)
    }


def _is_cacheable(group: Any) -> bool:
    return bool(getattr(_first_spec(group) if RELEASE < 35 else group, "prefix_cacheable", True))


def _describe_group(group: kv_cache_interface.KVCacheGroup, context_size: int) -> Group:
    tokens = kv_cache_utils.resolve_dcp_kv_block_size(group, context_size)
    kind = MANAGERS[group.manager_cls.__name__]
    if isinstance(params := group.manager_config.params, managers.ChunkedLocalAttentionManager.Params):
        return Group(tokens, kind, params.attention_chunk_size)
    return Group(tokens, kind, group.sliding_window_reach if kind is Kind.SLIDING else 0)


def _describe_spec(spec: Any) -> Group:
    kind = SPECS[type(spec).__name__]
    if kind is Kind.SLIDING:
        reach = spec.sliding_window - 1 + getattr(spec, "extra_retained_tokens", 0)
        return Group(spec.block_size, kind, reach)
    return Group(spec.block_size, kind, spec.attention_chunk_size if kind is Kind.LOCAL else 0)


def _first_spec(group: Any) -> Any:
    """Return the spec of a group's first layer, in releases before 0.35.

    If the layers differ in size, a worker has a wrapper around the specs of all layers, whereas the scheduler
    has only the first spec. This function returns the same spec in both processes.
    """
    return next(iter(getattr(group.kv_cache_spec, "kv_cache_specs", {}).values()), group.kv_cache_spec)


def layer_specs(kv_config: KVCacheConfig, number: int) -> Mapping[str, KVCacheSpec]:
    """Return this process's layers of a group, by name."""
    if RELEASE < 35:
        group: Any = kv_config.kv_cache_groups[number]
        unequal = getattr(group.kv_cache_spec, "kv_cache_specs", {})
        return {layer: unequal.get(layer, group.kv_cache_spec) for layer in group.layer_names}
    specs: Mapping[str, KVCacheSpec] = kv_config.kv_cache_groups[number].kv_cache_specs
    return specs


def drops_states(config: VllmConfig, kv_config: KVCacheConfig) -> bool:
    """Return True if the model has recurrent layers whose states vLLM does not pass to the connector."""
    if RELEASE < 35:
        return bool(
            kv_config.has_mamba_layers and settings(config.cache_config, "mamba_cache_mode") != ["align"]
        )
    recurrent = filter(kv_cache_utils.is_mamba_group, kv_config.kv_cache_groups)
    return not all(map(kv_cache_utils.is_mamba_prefix_caching_group, recurrent))


def _has_kv_dimension(tensor: torch.Tensor) -> bool:
    """Return True if the first dimension separates keys from values, as with ROCM_ATTN before 0.29."""
    return RELEASE < 29 and tensor.dim() == 5 and len(tensor) == 2


def layer_pages(tensor: torch.Tensor, spec: KVCacheSpec, blocks: int) -> list[Pages]:
    """Locate a layer's pages, given the tensor that `register_kv_caches` received for it."""
    if _has_kv_dimension(tensor):
        return [pages for half in tensor for pages in _locate(half, spec.page_size_bytes // 2, blocks)]
    return _locate(tensor, spec.page_size_bytes, blocks)


def _locate(tensor: torch.Tensor, page_bytes: int, blocks: int) -> list[Pages]:
    element_bytes = tensor.element_size()
    offset = int(tensor.storage_offset()) * element_bytes
    # The attention kernel may use smaller blocks, in which case one block spans several rows of the tensor.
    stride = tensor.stride(0) * (len(tensor) // blocks) * element_bytes
    if stride >= page_bytes:
        return [Pages(tensor, offset, page_bytes, stride)]
    # The layout is head-major, so a block has a separate contiguous piece for each head.
    head_offsets = (offset + head * tensor.stride(1) * element_bytes for head in range(tensor.shape[1]))
    return [Pages(tensor, start, stride, stride) for start in head_offsets]


def page_shape(tensor: torch.Tensor) -> object:
    """Describe the memory layout within one block of a layer, independently of the number of blocks."""
    if RELEASE < 29:  # The configuration does not specify the layout, so include the strides.
        first = 2 if _has_kv_dimension(tensor) else 1
        return [tensor.shape[first:], tensor.stride()[first:]]
    return tensor.shape[1:]


def layer_shards(config: VllmConfig, spec: KVCacheSpec) -> int:
    """Return the number of different shards that the tensor parallel ranks have of a layer's KV.

    Consecutive ranks have the same shard. Unless vLLM declares otherwise, every rank has its own shard.
    """
    ranks: int = config.parallel_config.tensor_parallel_size
    if RELEASE < 31:  # There is no `max_tp_shards`, so detect only the main case: every layer uses MLA.
        draft = config.speculative_config.draft_model_config if config.speculative_config else None
        models = filter(None, (config.model_config, draft))
        return 1 if all(model.use_mla and not model.is_hybrid for model in models) else ranks
    if config.parallel_config.decode_context_parallel_size > 1 and spec.dcp_sharded:
        return ranks
    if isinstance(spec, kv_cache_interface.MambaSpec) and spec.tp_replicated:
        return 1
    limit = spec.max_tp_shards if isinstance(spec, kv_cache_interface.AttentionSpec) else None
    return limit if limit and ranks % limit == 0 else ranks


def block_limits(config: VllmConfig, kv_config: KVCacheConfig) -> list[tuple[int, int]]:
    """Return, for each group, the tokens per block and the maximum number of blocks per request."""
    groups = kv_config.kv_cache_groups
    if RELEASE < 35:
        specs = map(_first_spec, groups)
        return [
            (spec.block_size, spec.max_memory_usage_bytes(config) // spec.page_size_bytes) for spec in specs
        ]
    context_size = config.parallel_config.decode_context_parallel_size
    return [
        (
            kv_cache_utils.resolve_dcp_kv_block_size(group, context_size),
            group.max_allocated_blocks_per_request(config),
        )
        for group in groups
    ]


def event_fields(kv_config: KVCacheConfig, number: int) -> dict[str, object]:
    """Return the fields of `BlockStored` that describe a KV cache group."""
    group = kv_config.kv_cache_groups[number]
    if RELEASE < 35:
        interface: Any = kv_cache_interface
        kind = interface.get_kv_cache_spec_kind(_first_spec(group))
        window = interface.get_kv_cache_spec_sliding_window(_first_spec(group))
    else:
        kind = managers.get_kv_cache_kind(group.manager_config, group.kv_cache_specs.values())
        window = getattr(group.manager_config.params, "sliding_window", None)
    return {
        "group_idx": number,
        "kv_cache_spec_kind": kind.value,
        "kv_cache_spec_sliding_window": window,
    }


def event_inputs(config: VllmConfig, request: Request, starts: range) -> dict[str, object]:
    """Return the `BlockStored` fields for the other inputs of block hashes: extra keys and lookahead tokens.

    Args:
        config: The engine's configuration.
        request: The request to which the blocks belong.
        starts: The first token position of each block. `starts.step` is the block size.
    """
    lookahead = _hashed_lookahead_tokens(config)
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
    fields: dict[str, object] = {
        "extra_keys": extra_keys if RELEASE < 31 else kv_cache_utils.to_event_extra_keys(extra_keys)
    }
    if lookahead:
        fields["lookahead_token_ids"] = next_tokens
    return fields


# Requests and steps


def lookahead_tokens(config: VllmConfig) -> int:
    """Return the number of subsequent tokens on which a draft model's KV at a position depends."""
    return prefill_lookahead_tokens(config) if COMPLETE_RELEASE < 35 else _hashed_lookahead_tokens(config)


def _hashed_lookahead_tokens(config: VllmConfig) -> int:
    """Return the number of lookahead tokens that vLLM's own block hashes cover."""
    return 0 if RELEASE < 34 else int(config.num_hash_lookahead_tokens)


def prefill_lookahead_tokens(config: VllmConfig) -> int:
    """Return the number of tokens before the end of a prompt within which vLLM places no step boundary."""
    if RELEASE < 31:  # These releases do not expose the number, so return an upper bound.
        draft: Any = config.speculative_config
        return int(draft.num_speculative_tokens) if draft and draft.use_eagle() else 0
    return int(config.num_prefill_lookahead_tokens)


def block_tables(blocks: KVCacheBlocks) -> BlockTables:
    """Return a request's block tables, given the `blocks` argument of `update_state_after_alloc`.

    The lists are not copies: vLLM's KV cache manager updates them until the request is preempted or freed.
    """
    tables: BlockTables = blocks.blocks
    return tables


def ignores_connector(request: Request) -> bool:
    """Return True if vLLM schedules a request whatever `get_num_new_matched_tokens` returns."""
    return bool(getattr(request, "skip_reading_prefix_cache" if RELEASE < 34 else "skip_reading_external_kv"))


def allow_another_load(request: Request) -> None:
    """Let a request load after a failed load, which newer releases forbid so that failures cannot loop."""
    if getattr(request, "has_failed_kv_load", False):
        request.has_failed_kv_load = False


def correct_cached_tokens(request: Request) -> None:
    """Correct a request's count of cached tokens after a load that failed or was cancelled.

    vLLM would otherwise report the full length of the load as cached, including tokens that never arrived.
    """
    stats = request.prefill_stats
    if stats and not request.num_preemptions:
        local = min(stats.num_local_cached_tokens, request.num_computed_tokens)
        stats.set(request.num_prompt_tokens, local, request.num_computed_tokens - local)


def new_states(output: SchedulerOutput) -> Iterator[tuple[str, int, int, int]]:
    """Yield the request id, group, block id and position of each recurrent state that a step offers."""
    assert output.kv_connector_block_state is not None
    for request_id, states in output.kv_connector_block_state.boundary_state_offloads.items():
        for group, block, position in states:
            yield request_id, group, block, position


def transfer_results(ended: set[str], failed: set[str]) -> base.KVConnectorTransferResults:
    """Wrap the ids of the requests whose loads have finished, and the subset whose whole load failed."""
    return base.KVConnectorTransferResults(finished_recving=ended, failed_recving=failed)


def hit_sources(tokens: int) -> dict[CacheHitSource, int]:
    """Attribute restored tokens to storage, in vLLM's metrics."""
    return {CacheHitSource.DISK: tokens} if tokens else {}


# Settings, weights and media


def settings(config: object, *names: str) -> list[Any]:
    """Return the named attributes of `config`, with None for each that this release does not have."""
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


def hash_media(model: ModelConfig, **fields: object) -> str:
    """Hash the tensors and other fields of a media item with the engine's algorithm."""
    algorithm = [] if RELEASE < 27 else [model.get_multimodal_config().mm_hasher_algorithm]
    digest: str = MultiModalHasher.hash_kwargs(*algorithm, **fields)
    return digest


def adapter_in_request(request: LoRARequest) -> tuple[object, Mapping[str, torch.Tensor]] | None:
    """Return the PEFT configuration and tensors that a request carries, or None if it carries no tensors.

    vLLM 0.35 introduced such adapters, which have no files.
    """
    if type(request).__name__ != "_TensorLoRARequest":
        return None
    config, tensors = settings(request, "_peft_config", "_lora_tensors")
    return config, tensors or {}
