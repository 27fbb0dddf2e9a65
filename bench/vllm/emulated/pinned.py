"""The host memory that is registered with an emulated GPU, and CUDA's rules for it."""

from __future__ import annotations

import math
import mmap
import threading

import numpy as np
from numpy.typing import NDArray


class PinningError(Exception):
    """A real GPU would refuse the call, or fault."""


class PinnedMemory:
    """The registered ranges of one GPU. Any thread may use it.

    Args:
        limit: The bytes that can be registered.
    """

    def __init__(self, limit: float = math.inf) -> None:
        self._room = limit
        self._lock = threading.Lock()
        self._bounds = np.zeros(0, np.int64)  # The start and the end of each range, in order.

    def add(self, address: int, size: int) -> bool:
        """Register whole pages, and return False if they exceed the limit.

        Raises:
            PinningError: Some of them are registered already.
        """
        start = address - address % mmap.PAGESIZE
        end = address + size + -(address + size) % mmap.PAGESIZE
        with self._lock:
            position = int(np.searchsorted(self._bounds, start, "right"))
            if position % 2 or position != np.searchsorted(self._bounds, end, "left"):
                raise PinningError(f"part of {size} bytes at {address:#x} is registered already")
            if end - start > self._room:
                return False
            self._room -= end - start
            self._bounds = np.insert(self._bounds, position, [start, end])
        return True

    def remove(self, address: int) -> None:
        """Unregister the range that has this address. Raises `PinningError` if there is none."""
        with self._lock:
            position = int(np.searchsorted(self._bounds, address, "right"))
            if not position % 2:
                raise PinningError(f"{address:#x} is not registered")
            self._room += int(self._bounds[position] - self._bounds[position - 1])
            self._bounds = np.delete(self._bounds, [position - 1, position])

    def count_pinned(self, addresses: NDArray[np.int64], sizes: NDArray[np.int64]) -> int:
        """Return how many of these copies are in registered memory.

        Raises:
            PinningError: One crosses the start or the end of a range.
        """
        bounds = self._bounds
        positions = np.searchsorted(bounds, addresses, "right")
        if (positions != np.searchsorted(bounds, addresses + sizes, "left")).any():
            raise PinningError("a copy crosses the edge of a registered range")
        return int((positions % 2).sum())
