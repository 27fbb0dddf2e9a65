"""The layers of vLLM's own model classes, without weights. The process must have called `hopper.install`."""

from __future__ import annotations

import re
from collections import defaultdict
from itertools import groupby
from unittest.mock import MagicMock

import torch
from vllm.config import VllmConfig
from vllm.distributed import parallel_state
from vllm.model_executor.model_loader.utils import initialize_model
from vllm.platforms import current_platform
from vllm.utils.torch_utils import set_default_torch_dtype
from vllm.v1.kv_cache_interface import KVCacheLayerConfig
from vllm.v1.worker.gpu.attn_utils import get_kv_cache_layer_configs

from bench.vllm.emulated.hopper import WithoutMemory
from bench.vllm.emulated.layouts import MAX_DEPTH, Depth

_LAYERS_PER_KIND = 2
_NUMBER = re.compile(r"\b\d+\b")


def register_real_layers(config: VllmConfig) -> torch.nn.Module:
    """Add the model's layers to the forward context of `config`, and let vLLM fit the block size to them.

    `config` must be vLLM's current one, and must have one pipeline stage.

    Returns:
        The model, on the meta device.
    """
    _join_groups(config.parallel_config.rank, config.parallel_config.tensor_parallel_size)
    with set_default_torch_dtype(config.model_config.dtype), torch.device("meta"), WithoutMemory():
        model: torch.nn.Module = initialize_model(config)
    current_platform.update_block_size_for_backend(config)
    return model


def set_depth(config: VllmConfig, depth: Depth) -> None:
    """Remove or add layers in the forward context, after `register_real_layers`."""
    if depth is Depth.SHALLOW:
        _keep_first_layers(config)
    elif depth is Depth.DEEP:
        _repeat_layers(config)


def _keep_first_layers(config: VllmConfig) -> None:
    """Remove the later layers from the forward context, so that an engine moves few bytes.

    The remaining layers are the first decoder layers, until each kind of cache has occurred twice.
    """
    names_by_kind: defaultdict[KVCacheLayerConfig, list[str]] = defaultdict(list)
    for name, kind in get_kv_cache_layer_configs(config).items():
        names_by_kind[kind].append(name)
    layers = config.compilation_config.static_forward_context
    needed = {name for names in names_by_kind.values() for name in names[:_LAYERS_PER_KIND]}
    # Some models number their kinds of layer separately, so the order of construction decides.
    for _, parts in groupby(list(layers), _depth):
        names = set(parts)
        if not needed:
            for name in names:
                del layers[name]
        needed -= names


def _repeat_layers(config: VllmConfig) -> None:
    """Register the layers that have a cache again under later numbers, until there are `MAX_DEPTH`."""
    layers = config.compilation_config.static_forward_context
    names = list(get_kv_cache_layer_configs(config))
    period = 1 + max(map(_depth, names))
    for offset in range(period, MAX_DEPTH, period):
        for name in names:
            number = offset + _depth(name)
            if number < MAX_DEPTH:
                layers[_NUMBER.sub(str(number), name, count=1)] = layers[name]


def _depth(layer_name: str) -> int:
    """Return the number of a layer's decoder layer, or 0 if its name has none."""
    match = _NUMBER.search(layer_name)
    return int(match[0]) if match else 0


def _join_groups(tensor_rank: int, ranks: int) -> None:
    """Mock vLLM's process groups, of which a model's constructor uses more than an emulated worker has."""
    sizes = dict.fromkeys(("_WORLD", "_TP", "_EP", "_ETP"), ranks)
    sizes |= dict.fromkeys(("_PP", "_DP", "_PCP", "_DCP"), 1)
    for name, size in sizes.items():
        rank = tensor_rank % size
        group = MagicMock(world_size=size, rank=rank, rank_in_group=rank)
        group.configure_mock(is_first_rank=True, is_last_rank=True)
        group.device_group.size.return_value = size
        group.device_group.rank.return_value = rank
        setattr(parallel_state, name, group)
