"""A checksum of a worker's loaded weights, which tells a weight update from a sleep."""

from __future__ import annotations

import hashlib
import os

import torch
from vllm.logger import init_logger
from vllm.model_executor.model_loader.reload.layerwise import LAYERWISE_INFO
from vllm.model_executor.model_loader.weight_checksum import _weights

logger = init_logger("vllm.akv")

_SLICE_BYTES = 4 << 20  # Bounds the temporary device memory to six times this.
# Layers drop scalar scales after loading, and may quantize to as little as an eighth.
_MIN_LAYER_BYTES, _MAX_COMPRESSION = 4096, 8


def _has_hidden_weights(layer: torch.nn.Module) -> bool:
    """Return True if a kernel moved the layer's weights out of its parameters."""
    declared = sum(tensor.nbytes for tensor in LAYERWISE_INFO[layer].restore_metadata[0].values())
    held = sum(tensor.nbytes for _, tensor in _weights(layer)) if declared > _MIN_LAYER_BYTES else declared
    return bool(held * _MAX_COMPRESSION < declared)


def _sum_slices(tensor: torch.Tensor, factors: torch.Tensor) -> list[int]:
    """Reduce each slice of the tensor's storage to a random linear combination modulo 2^64."""
    data = torch.empty(0, dtype=torch.uint8, device=tensor.device).set_(tensor.untyped_storage())
    aligned = len(data) // 4 * 4
    slices = [*data[:aligned].view(torch.int32).split(len(factors)), data[aligned:]]
    return [*torch.stack([(part * factors[: len(part)]).sum() for part in slices]).tolist()]


def checksum_weights() -> bytes:
    """Checksum this process's parameters on their device. The result is random if it cannot cover them all.

    A connector is not given the model, so the layers come from vLLM's record for reloading weights.
    """
    layers = torch.nn.ModuleList(LAYERWISE_INFO)
    if not layers or any(map(_has_hidden_weights, layers)):
        logger.warning_once("akv: cannot read all weights; after a reset, this engine will share no blocks")
        return os.urandom(32)
    generator = torch.Generator().manual_seed(0)
    factors = {"cpu": torch.randint(1 << 62, [_SLICE_BYTES // 4], generator=generator, device="cpu") * 2 + 1}
    digest = hashlib.sha256()
    for _, tensor in _weights(layers):
        if not tensor.is_meta:
            if tensor.device.type not in factors:
                factors[tensor.device.type] = factors["cpu"].to(tensor.device)
            digest.update(repr(_sum_slices(tensor, factors[tensor.device.type])).encode())
    return digest.digest()
