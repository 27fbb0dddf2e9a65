"""Builds an architecture from vLLM's class, and describes its KV cache.

Each call of `survey` needs a process of its own.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from akv_client.vllm.support import UnsupportedError
from pydantic import ValidationError
from vllm.config import VllmConfig
from vllm.model_executor.models import registry
from vllm.utils.math_utils import cdiv
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.kv_cache_interface import KVCacheConfig, KVCacheGroup, KVCacheSpec, MLAAttentionSpec

from bench.vllm.emulated.engine import Engine
from bench.vllm.emulated.model import write_model
from tests.support.model_table import stand_ins
from tests.support.model_table.architectures import Architecture
from tests.support.model_table.results import Cache, NotProvenError, Refused
from tests.support.vllm_planner.plan import measure_chunks, plan_engine

_NODE_RANKS = 8
_REQUESTS = 3  # The device has blocks for this many requests of the maximum length.
_MAX_WINDOW = 8192  # The prompts do not fill longer windows.
_KINDS = {
    managers.FullAttentionManager: "full",
    managers.SinkFullAttentionManager: "dense with sinks",
    managers.SlidingWindowManager: "window",
    managers.ChunkedLocalAttentionManager: "chunked",
    managers.MambaManager: "recurrent",
    managers.CircularBufferManager: "ring",
}


def generative_architectures() -> set[str]:
    """Return the architectures of vLLM's registry, except for those that only pool or draft."""
    others = (
        registry._EMBEDDING_MODELS
        | registry._LATE_INTERACTION_MODELS
        | registry._REWARD_MODELS
        | registry._TOKEN_CLASSIFICATION_MODELS
        | registry._SEQUENCE_CLASSIFICATION_MODELS
        | registry._SPECULATIVE_DECODING_MODELS
        | registry._TRANSFORMERS_BACKEND_MODELS  # These classes are generic, and no checkpoint names them.
    )
    names = {name for name, (_, cls) in registry._VLLM_MODELS.items() if not cls.endswith("EmbeddingModel")}
    return {*(names - others.keys()), *registry._TEXT_GENERATION_MODELS, *registry._MULTIMODAL_MODELS}


def survey(
    architecture: Architecture, connector: Mapping[str, object], directory: Path, bug: str | None
) -> Cache | Refused:
    """Plan the architecture's cache, and start an engine with the connector.

    Raises:
        NotProvenError: Equal layers are not stored once, or vLLM was expected to refuse the engine.
    """
    stand_ins.install(architecture, bug)
    write_model(directory, architecture.engine(1, 0, connector))
    try:
        cache = _describe_cache(architecture, directory)
        Engine(architecture.engine(1, cache.blocks, connector), directory)
    except UnsupportedError as error:
        return Refused("akv", str(error))
    except (ValueError, AssertionError, NotImplementedError) as error:
        if architecture.vllm_refuses:
            return Refused("vLLM", _message(error))
        raise
    if architecture.vllm_refuses:
        raise NotProvenError("vLLM accepts this architecture; remove `vllm_refuses` from its entry")
    return cache


def _message(error: Exception) -> str:
    """Return an error's message, without the details that pydantic adds to the errors of a configuration."""
    return str(error.errors()[0]["ctx"]["error"] if isinstance(error, ValidationError) else error)


def _plan(architecture: Architecture, directory: Path, ranks: int) -> tuple[VllmConfig, KVCacheConfig]:
    config, kv_config = plan_engine(architecture.engine_flags(ranks) | {"model": str(directory)})
    if config.model_config.architecture != architecture.name:
        raise NotProvenError(f"with this configuration, vLLM runs {config.model_config.architecture}")
    return config, kv_config


def _describe_cache(architecture: Architecture, directory: Path) -> Cache:
    plans = [_plan(architecture, directory, ranks) for ranks in architecture.ranks]
    groups = [group for _, kv_config in plans for group in kv_config.kv_cache_groups]
    if any(_is_equal(spec) for group in groups for spec in group.kv_cache_specs.values()):
        _check_stored_once(*_plan(architecture, directory, _NODE_RANKS))
    return Cache(
        identity=repr([_identity(*each) for each in plans]),
        kinds=tuple(sorted({kind for group in groups for kind in _kinds(group)})),
        window=max(map(_window, groups)),
        blocks=_REQUESTS * max(_request_blocks(*each) for each in plans),
    )


def _identity(config: VllmConfig, kv_config: KVCacheConfig) -> object:
    """Describe the KV groups, and the settings by which a model changes how vLLM schedules them."""
    groups = {
        repr([group.manager_config, sorted(set(map(repr, group.kv_cache_specs.values())))])
        for group in kv_config.kv_cache_groups
    }
    scheduler = config.scheduler_config
    return [
        sorted(groups),
        config.cache_config.get_resolved_kv_cache_layout(),
        config.cache_config.enable_prefix_caching,
        config.diffusion_config,
        scheduler.enable_chunked_prefill,
        scheduler.scheduler_cls,
    ]


def _request_blocks(config: VllmConfig, kv_config: KVCacheConfig) -> int:
    return sum(group.max_allocated_blocks_per_request(config) for group in kv_config.kv_cache_groups)


def _kinds(group: KVCacheGroup) -> set[str]:
    kind = _KINDS[group.manager_cls]
    if group.prefix_replay_tokens:
        return {"replayed window"}
    if kind == "full":
        return set(map(_full_kind, group.kv_cache_specs.values()))
    return {kind}


def _full_kind(spec: KVCacheSpec) -> str:
    if spec.tokens_per_state > 1:
        return "compressed"
    if getattr(spec, "cache_role", None) == "indexer":
        return "indexer"
    return "MLA" if isinstance(spec, MLAAttentionSpec) else "dense"


def _window(group: KVCacheGroup) -> int:
    params = group.manager_config.params
    tokens = int(getattr(params, "sliding_window", 0) or getattr(params, "attention_chunk_size", 0))
    return min(tokens, _MAX_WINDOW)


def _is_equal(spec: KVCacheSpec) -> bool:
    """Return True if vLLM declares a layer equal on all tensor parallel ranks."""
    return getattr(spec, "max_tp_shards", None) == 1 or getattr(spec, "tp_replicated", False)


def _check_stored_once(config: VllmConfig, kv_config: KVCacheConfig) -> None:
    """Compare the bytes that the connector stores with the distinct bytes according to vLLM's specs."""
    stored = measure_chunks(config, kv_config)
    expected = stored | {"prefix_bytes": 0, "checkpoint_bytes": 0}
    for group in (group for group in kv_config.kv_cache_groups if group.prefix_cacheable):
        specs = group.kv_cache_specs.values()
        block_bytes = sum(spec.page_size_bytes * (1 if _is_equal(spec) else _NODE_RANKS) for spec in specs)
        if issubclass(group.manager_cls, managers.MambaManager):
            expected["checkpoint_bytes"] += block_bytes
        elif issubclass(group.manager_cls, managers.SlidingWindowManager):
            expected["checkpoint_bytes"] += block_bytes * cdiv(group.sliding_window_reach, group.block_size)
        else:
            expected["prefix_bytes"] += block_bytes * stored["chunk_tokens"] // group.block_size
    if stored != expected:
        raise NotProvenError(f"{_NODE_RANKS} ranks store {stored}, but their distinct KV is {expected}")
