"""A checksum of tensors that runs on their device, so that they need not be copied to the host."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator

import torch

_SLICE_BYTES = 4 << 20  # Bounds the temporary device memory to six times this.


def persistent_buffers(module: torch.nn.Module) -> Iterator[torch.Tensor]:
    """Yield a module's own buffers that a checkpoint can set, such as the scales of an FP8 cache."""
    for name, buffer in module.named_buffers(recurse=False):
        if name not in module._non_persistent_buffers_set:
            yield buffer


def checksum_tensors(tensors: Iterable[torch.Tensor]) -> bytes:
    """Hash a random linear combination, modulo 2^64, of each slice of each tensor's storage.

    It blocks until the device has read them all. Tensors on the meta device have no content, and are skipped.

    Returns:
        32 bytes.

    Raises:
        RuntimeError: A tensor has no plain storage, or the device is out of memory.
    """
    digest = hashlib.sha256()
    generator = torch.Generator().manual_seed(0)
    factors = torch.randint(1 << 62, [_SLICE_BYTES // 4], generator=generator, device="cpu") * 2 + 1
    for tensor in tensors:
        if tensor.is_meta:
            continue
        data = torch.empty(0, dtype=torch.uint8, device=tensor.device).set_(tensor.untyped_storage())
        factors = factors.to(tensor.device)
        aligned = len(data) // 4 * 4
        slices = [*torch.split(data[:aligned].view(torch.int32), len(factors)), data[aligned:]]
        sums = torch.stack([(words * factors[: len(words)]).sum() for words in slices])
        digest.update(str(sums.tolist()).encode())
    return digest.digest()
