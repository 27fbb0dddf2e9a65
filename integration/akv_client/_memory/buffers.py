"""Resolves buffers and tensors to addresses."""

from typing import Any

from akv_client._native import view_address
from akv_client.values import Buffer


def pin_buffer(buffer: Buffer, writable: bool) -> tuple[Any, int, int]:
    """Return an object that keeps the memory alive, the memory's address, and its length in bytes.

    Raises:
        TypeError: `buffer` is neither a buffer nor a tensor.
        ValueError: `buffer` is not contiguous, not on the CPU, or read-only although `writable` is set.
    """
    if hasattr(buffer, "data_ptr"):  # A torch tensor, which lacks the buffer protocol.
        if buffer.device.type != "cpu":
            raise ValueError(f"tensor is on {buffer.device}; copy it to the CPU first")
        if not buffer.is_contiguous():
            raise ValueError("tensor is not contiguous")
        return buffer.untyped_storage(), buffer.data_ptr(), buffer.numel() * buffer.element_size()
    try:
        view = memoryview(buffer)
    except TypeError:
        raise TypeError(f"expected a buffer or CPU tensor, not {type(buffer).__name__}") from None
    return view, view_address(view, writable), view.nbytes
