"""Builds an architecture from vLLM's class, and describes its KV cache, and restores each of its layers.

Each call of `survey`, `plan` or `plan_chunks` needs a process of its own.
"""

from __future__ import annotations

import json
import random
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

from akv_client.vllm.support import UnsupportedError
from pydantic import ValidationError
from vllm.config import VllmConfig
from vllm.transformers_utils.config import get_config
from vllm.utils.math_utils import cdiv
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.kv_cache_interface import KVCacheConfig, KVCacheGroup, KVCacheSpec, MLAAttentionSpec

from bench.vllm.emulated.engine import Engine
from bench.vllm.emulated.layouts import VOCABULARY, Depth
from bench.vllm.emulated.model import write_model
from tests.support.model_table import stand_ins
from tests.support.model_table.architectures import Architecture
from tests.support.model_table.classes import check_class
from tests.support.model_table.logs import read_chunk_tokens
from tests.support.model_table.results import Cache, Chunks, LayoutCheckError, Refused
from tests.support.vllm_planner.plan import measure_chunks, plan_engine

_NODE_RANKS = 8
_OTHER_SETTINGS = ((2, "fp8"), (_NODE_RANKS, "auto"))
_DEEP_REQUESTS = 4  # Repeated layers may form more KV groups, of which each needs blocks of its own.
_MAX_WINDOW = 8192  # The prompts do not fill longer windows.
_KINDS = {
    managers.FullAttentionManager: "full",
    managers.SinkFullAttentionManager: "dense with sinks",
    managers.SlidingWindowManager: "window",
    managers.ChunkedLocalAttentionManager: "chunked",
    managers.MambaManager: "recurrent",
    managers.CircularBufferManager: "ring",
}


def survey(
    architecture: Architecture, connector: Mapping[str, object], log_file: Path, bug: str | None
) -> Cache | Refused:
    """Plan the architecture's cache, and restore a chunk of every layer of a deep model.

    Raises:
        WrongKvError: A request read a wrong byte.
        LayoutCheckError: vLLM builds another class, equal layers are not stored once, the chunk is not
            restored, or vLLM was expected to refuse the engine.
    """
    directory = log_file.with_suffix(".model")
    try:
        cache = plan(architecture, directory, bug)
        # A buffer holds a chunk of every layer, so allocating the usual 16 would take most of this step.
        with patch("akv_client.vllm.staging.host_buffers._MIN_BUFFERS", 2):
            engine = Engine(
                architecture.engine(1, _DEEP_REQUESTS * cache.blocks, connector, Depth.DEEP), directory
            )
    except UnsupportedError as error:
        return Refused("akv", str(error))
    except LayoutCheckError:
        raise
    except (ValueError, AssertionError, NotImplementedError) as error:
        if architecture.vllm_refuses:
            return Refused("vLLM", _message(error))
        raise
    if architecture.vllm_refuses:
        raise LayoutCheckError("vLLM accepts this architecture; remove `vllm_refuses` from its entry")
    _restore_a_chunk(engine, read_chunk_tokens(log_file))
    return cache


def plan(architecture: Architecture, directory: Path, bug: str | None) -> Cache:
    """Plan the architecture's cache, without starting an engine. The errors are those of `survey`."""
    stand_ins.install(architecture, bug)
    write_model(directory, architecture.engine(1, 0, None, Depth.CONFIGURED))
    check_class(architecture, directory)
    return _describe_cache(architecture, directory)


def plan_chunks(architecture: Architecture, directory: Path) -> Chunks:
    """Plan the chunks with the defaults, and with those of `_OTHER_SETTINGS` that vLLM accepts."""
    stand_ins.install(architecture)
    write_model(directory, architecture.engine(1, 0, None, Depth.CONFIGURED))
    plans = {(1, "auto"): measure_chunks(*_plan(architecture, directory, 1))}
    for ranks, dtype in _OTHER_SETTINGS:
        # A model raises AttributeError if it uses a media encoder that the ranks cannot divide.
        with suppress(ValueError, AssertionError, NotImplementedError, AttributeError):
            plans[ranks, dtype] = measure_chunks(*_plan(architecture, directory, ranks, kv_cache_dtype=dtype))

    config = get_config(directory, trust_remote_code=False)
    fields = config.to_dict()
    if config.get_text_config() is not config:
        fields["text_config"] = config.get_text_config()
    return Chunks(json.loads(json.dumps(fields, default=lambda section: section.to_dict())), plans)


def _restore_a_chunk(engine: Engine, chunk_tokens: int) -> None:
    """Store a prompt, erase the device, and let the next request check what the connector restores."""
    prompt = random.Random(0).choices(range(VOCABULARY), k=chunk_tokens + 1)
    engine.complete(prompt)
    engine.sleep_and_wake()
    hit = engine.complete(prompt).external_tokens
    if hit != chunk_tokens:
        raise LayoutCheckError(f"a deep model: akv restores {hit} tokens in chunks of {chunk_tokens}")


def _message(error: Exception) -> str:
    """Return an error's message, without the details that pydantic adds to the errors of a configuration."""
    return str(error.errors()[0]["ctx"]["error"] if isinstance(error, ValidationError) else error)


def _plan(
    architecture: Architecture, directory: Path, ranks: int, **flags: str
) -> tuple[VllmConfig, KVCacheConfig]:
    return plan_engine(architecture.engine_flags(ranks) | flags | {"model": str(directory)})


def _describe_cache(architecture: Architecture, directory: Path) -> Cache:
    plans = [_plan(architecture, directory, ranks) for ranks in architecture.ranks]
    groups = [group for _, kv_config in plans for group in kv_config.kv_cache_groups]
    if any(_is_equal(spec) for group in groups for spec in group.kv_cache_specs.values()):
        _check_stored_once(*_plan(architecture, directory, _NODE_RANKS))
    return Cache(
        identity=repr([_identity(*each) for each in plans]),
        kinds=tuple(sorted({kind for group in groups for kind in _kinds(group)})),
        window=max(map(_window, groups)),
        block_tokens=max(group.block_size for group in plans[0][1].kv_cache_groups),
        blocks=max(_request_blocks(*each) for each in plans),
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
        raise LayoutCheckError(f"{_NODE_RANKS} ranks store {stored}, but their distinct KV is {expected}")
