"""A checksum of a worker's loaded weights, which tells a weight update from a sleep."""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress

import torch
from vllm.logger import init_logger
from vllm.model_executor.model_loader.reload.layerwise import LAYERWISE_INFO
from vllm.model_executor.model_loader.weight_checksum import _weights

logger = init_logger("vllm.akv")

_SLICE_BYTES = 4 << 20  # Bounds the temporary device memory to six times this.
# Layers drop scalar scales after loading, and may quantize to as little as an eighth.
_MIN_LAYER_BYTES = 4096
_MAX_COMPRESSION = 8


def _has_hidden_weights(layer: torch.nn.Module) -> bool:
    """Return True if a kernel moved the layer's weights out of its parameters."""
    parameters, _buffers = LAYERWISE_INFO[layer].restore_metadata
    declared = sum(tensor.nbytes for tensor in parameters.values())
    if declared <= _MIN_LAYER_BYTES:
        return False
    held = sum(tensor.nbytes for _, tensor in _weights(layer))
    return bool(held * _MAX_COMPRESSION < declared)


def _checksum(tensors: list[torch.Tensor]) -> bytes:
    """Hash a random linear combination, modulo 2^64, of each slice of each tensor's storage."""
    digest = hashlib.sha256()
    generator = torch.Generator().manual_seed(0)
    factors = torch.randint(1 << 62, [_SLICE_BYTES // 4], generator=generator, device="cpu") * 2 + 1
    for tensor in tensors:
        data = torch.empty(0, dtype=torch.uint8, device=tensor.device).set_(tensor.untyped_storage())
        factors = factors.to(tensor.device)
        aligned = len(data) // 4 * 4
        slices = [*torch.split(data[:aligned].view(torch.int32), len(factors)), data[aligned:]]
        sums = torch.stack([(words * factors[: len(words)]).sum() for words in slices])
        digest.update(str(sums.tolist()).encode())
    return digest.digest()


def checksum_weights() -> bytes:
    """Checksum this worker's parameters on their device, and block until the device has read them all.

    A connector is not given the model, so the layers come from vLLM's record for reloading weights.

    Returns:
        32 bytes, which are random if some weights cannot be read.
    """
    layers = torch.nn.ModuleList(LAYERWISE_INFO)
    with suppress(RuntimeError):  # A tensor has no plain storage, or the device is out of memory.
        if layers and not any(map(_has_hidden_weights, layers)):
            return _checksum([tensor for _, tensor in _weights(layers) if not tensor.is_meta])
    logger.warning_once("akv: cannot read all weights; after a reset, this engine will share no blocks")
    return os.urandom(32)
