"""A checksum of tensors that runs on their device, so that they need not be copied to the host."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator

import torch

_SLICE_BYTES = 4 << 20  # The checksum needs at most seven times this much temporary device memory.


def own_weights(module: torch.nn.Module) -> Iterator[torch.Tensor]:
    """Yield a module's own parameters, and its buffers that a checkpoint can set, such as FP8 scales."""
    yield from module.parameters(recurse=False)
    for name, buffer in module.named_buffers(recurse=False):
        if name not in module._non_persistent_buffers_set:
            yield buffer


def _slices(data: torch.Tensor) -> Iterator[torch.Tensor]:
    """Split an array of bytes with any strides into vectors of 32-bit words."""
    for rows in data.split(max(1, _SLICE_BYTES // data[0].numel())):
        if rows.numel() > _SLICE_BYTES:
            yield from _slices(rows[0])
        elif rows.numel() % 4 or rows.storage_offset() % 4:
            yield torch.cat([rows.flatten(), rows.new_zeros(-rows.numel() % 4)]).view(torch.int32)
        else:
            yield rows.contiguous().flatten().view(torch.int32)


def checksum_tensors(tensors: Iterable[torch.Tensor]) -> bytes:
    """Hash a random linear combination, modulo 2^64, of each slice of each tensor's elements.

    Storage outside a tensor's elements is excluded, because it may be uninitialized. Tensors on the meta
    device are skipped. The call blocks until the device has read all tensors.

    Returns:
        32 bytes.

    Raises:
        RuntimeError: A tensor has no plain storage, or the device is out of memory.
    """
    return hashlib.sha256(b"".join(checksum_each(tensors))).digest()


def checksum_each(tensors: Iterable[torch.Tensor]) -> Iterator[bytes]:
    """Yield each tensor's contribution to `checksum_tensors`."""
    generator = torch.Generator().manual_seed(0)
    factors = torch.randint(1 << 62, [_SLICE_BYTES // 4], generator=generator, device="cpu") * 2 + 1
    for tensor in tensors:
        if tensor.is_meta or not tensor.numel():
            yield b""
            continue
        storage = torch.empty(0, dtype=tensor.dtype, device=tensor.device).set_(tensor.untyped_storage())
        data = storage.as_strided([*tensor.shape, 1], [*tensor.stride(), 1], tensor.storage_offset())
        factors = factors.to(tensor.device)
        sums = [(words * factors[: len(words)]).sum() for words in _slices(data.view(torch.uint8))]
        yield str(torch.stack(sums).tolist()).encode()
