"""Checksums the tensors of vLLM's layers, both before and after the kernels have repacked them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import torch
from vllm.model_executor.model_loader.reload.layerwise import LAYERWISE_INFO
from vllm.model_executor.offloader import get_offloader
from vllm.model_executor.parameter import SharedWeightParameter

from akv_client.identity.checksum import checksum_tensors, own_weights

# Layers drop scalar scales after loading, and may quantize to as little as an eighth.
_MIN_LAYER_BYTES = 4096
_MAX_COMPRESSION = 8


def _unwrap(tensors: Iterable[torch.Tensor]) -> Iterator[torch.Tensor]:
    """Yield the plain tensors behind parameters, some of which only wrap others."""
    for tensor in tensors:
        if isinstance(tensor, SharedWeightParameter):
            yield from _unwrap(tensor.partitions.values())
        elif hasattr(tensor, "__tensor_flatten__"):
            names, _context = tensor.__tensor_flatten__()
            yield from _unwrap(getattr(tensor, name) for name in names)
        else:
            yield tensor


def _has_hidden_weights(layer: torch.nn.Module) -> bool:
    """Return True if a kernel moved the layer's weights out of its parameters."""
    parameters, _buffers = LAYERWISE_INFO[layer].restore_metadata
    declared = sum(tensor.nbytes for tensor in parameters.values())
    if declared <= _MIN_LAYER_BYTES:
        return False
    held = sum(tensor.nbytes for tensor in _unwrap(layer.parameters()))
    scales = getattr(layer, "w2_weight_scale", None)  # The b12x kernels may move only the experts' scales.
    has_moved_scales = isinstance(scales, torch.Tensor) and not scales.numel()
    return has_moved_scales or held * _MAX_COMPRESSION < declared


def checksum_layers(layers: torch.nn.Module) -> tuple[bytes, str | None]:
    """Block until the tensors are read. Return the checksum, and a reason if the checksum misses weights."""
    weights = (tensor for layer in layers.modules() for tensor in own_weights(layer))
    try:
        checksum = checksum_tensors(_unwrap(weights))
    except RuntimeError as error:
        return b"", f"its weights cannot be read: {error}"
    known = [layer for layer in layers.modules() if layer in LAYERWISE_INFO]
    if not known or any(map(_has_hidden_weights, known)):
        return checksum, "its kernels keep weights where no checksum can read them"
    if getattr(get_offloader(), "buffer_pool", None):  # The pool exists once the load has ended.
        return checksum, "its offloaded layers take turns in the same tensors"
    return checksum, None
