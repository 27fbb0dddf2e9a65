"""Checksums the tensors of vLLM's layers, both before and after the kernels have repacked them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import torch
from vllm.model_executor.model_loader.reload.layerwise import LAYERWISE_INFO
from vllm.model_executor.offloader import get_offloader
from vllm.model_executor.parameter import SharedWeightParameter

from akv_client.identity.attributes import checksum_attributes
from akv_client.identity.checksum import checksum_tensors, own_weights

# `_has_hidden_weights` detects moved weights by a layer's parameters having shrunk. These limits exclude
# harmless shrinking: a tiny layer may drop its scalar scales, and quantization may reduce the size by a
# factor of up to 8.
_MIN_LAYER_BYTES = 4096
_MAX_COMPRESSION = 8


def _unwrap(tensors: Iterable[torch.Tensor]) -> Iterator[torch.Tensor]:
    """Yield plain tensors, replacing each wrapper parameter with the tensors that it contains."""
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
    """Checksum the weights of a module and its submodules, and block until the result is ready.

    Returns:
        The checksum, and the reason why it does not cover all weights, or None if it does. The reason is a
        clause about the engine, for use in a log message.
    """
    weights = (tensor for layer in layers.modules() for tensor in own_weights(layer))
    try:
        checksum = checksum_tensors(_unwrap(weights)) + checksum_attributes(layers.modules())
    except RuntimeError as error:
        return b"", f"its weights cannot be read: {error}"
    known = [layer for layer in layers.modules() if layer in LAYERWISE_INFO]
    if not known or any(map(_has_hidden_weights, known)):
        return checksum, "its kernels keep weights where no checksum can read them"
    if getattr(get_offloader(), "buffer_pool", None):  # vLLM creates the pool only after loading the model.
        return checksum, "its offloaded layers share the same device tensors"
    return checksum, None
