"""Resolves buffers and tensors to addresses, and copies to and from them."""

from __future__ import annotations

import mmap
from collections.abc import Iterable
from typing import Any

from akv_client import _speedups
from akv_client.values import Buffer, Value

Span = tuple[int, int]
"""Address and length in bytes."""

_MAX_HEAP_BYTES = 16 << 20


def pin_buffer(buffer: Buffer, writable: bool) -> tuple[Any, int, int]:
    """Return an object that keeps the memory alive, the memory's address, and its length.

    Raises:
        TypeError: `buffer` is neither a buffer nor a tensor.
        ValueError: A tensor is not contiguous or not on the CPU.
    """
    if hasattr(buffer, "data_ptr"):  # A torch tensor, which lacks the buffer protocol.
        if buffer.device.type != "cpu":
            raise ValueError(f"tensor is on {buffer.device}; copy it to the CPU first")
        if not buffer.is_contiguous():
            raise ValueError("tensor is not contiguous")
        return buffer.untyped_storage(), buffer.data_ptr(), buffer.numel() * buffer.element_size()
    try:
        [view], [address], [length] = _speedups.pin([buffer], writable)
    except TypeError:
        raise TypeError(f"expected a buffer or CPU tensor, not {type(buffer).__name__}") from None
    return view, address, length


def address_of(buffer: Buffer) -> int:
    return pin_buffer(buffer, False)[1]


def scratch_buffer(size: int) -> memoryview:
    """Allocate private memory. Large sizes are mapped, as bytearray zeroes them while holding the GIL."""
    return memoryview(bytearray(size) if size <= _MAX_HEAP_BYTES else mmap.mmap(-1, size, mmap.MAP_PRIVATE))


class PinnedValues:
    """The values of one call. Their memory stays valid for the lifetime of this object.

    Attributes:
        addresses: Start of each value, or 0 if it consists of buffers that are not adjacent.
        lengths: Total size of each value in bytes.
    """

    def __init__(self, values: Iterable[Value], writable: bool) -> None:
        values = list(values)
        self._scattered: dict[int, list[Span]] = {}
        try:
            self._owners, self.addresses, self.lengths = _speedups.pin(values, writable)
        except TypeError:  # Some values are tensors or lists.
            self._owners, self.addresses, self.lengths = [], [], []
            for value in values:
                self._append(value if isinstance(value, (list, tuple)) else [value], writable)

    def spans(self, index: int) -> list[Span]:
        return self._scattered.get(index) or [(self.addresses[index], self.lengths[index])]

    def gather(self, first: int, destinations: Iterable[int]) -> None:
        """Copy the values from index `first` on to one address each."""
        moves = []
        for index, destination in enumerate(destinations, first):
            offset = 0
            for address, length in self.spans(index):
                moves.append((destination + offset, address, length))
                offset += length
        _speedups.copy(moves)

    def scatter(self, first: int, sources: Iterable[Span]) -> None:
        """Fill the values from index `first` on from one span each, which may be shorter or empty."""
        moves = []
        for index, (source, size) in enumerate(sources, first):
            offset = 0
            for address, length in self.spans(index):
                if offset < size:
                    moves.append((address, source + offset, min(length, size - offset)))
                offset += length
        _speedups.copy(moves)

    def _append(self, buffers: Iterable[Buffer], writable: bool) -> None:
        spans: list[Span] = []
        end, total = None, 0
        for buffer in buffers:
            owner, address, length = pin_buffer(buffer, writable)
            self._owners.append(owner)
            if not length:
                continue
            if address == end:
                spans[-1] = (spans[-1][0], spans[-1][1] + length)
            else:
                spans.append((address, length))
            end = address + length
            total += length
        if len(spans) > 1:
            self._scattered[len(self.addresses)] = spans
        self.addresses.append(spans[0][0] if len(spans) == 1 else 0)
        self.lengths.append(total)
