"""The interface between the benchmark worker and a cache's client."""

from __future__ import annotations

import ctypes
import mmap
import random
from abc import ABC, abstractmethod
from contextlib import suppress


def address_of(view: memoryview) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(view))


class CacheClient(ABC):
    """Transfers whole batches between a cache and `blocks`, and raises an exception on a miss or error.

    Attributes:
        memory: Stands in for an engine's host memory.
        blocks: One slice of `memory` per key of a batch.
        filler: The initial content of each block, which a drive cannot compress.
    """

    def __init__(self, memory_bytes: int) -> None:
        memory = mmap.mmap(-1, memory_bytes, mmap.MAP_PRIVATE)
        # akv's client allocates huge pages, so the peers get them too, unless the kernel has none.
        with suppress(OSError):
            memory.madvise(mmap.MADV_HUGEPAGE)
        self.memory = memoryview(memory)
        self.blocks: list[memoryview] = []
        self.filler = b""

    def prepare(self, size: int, batch: int) -> None:
        """Lay out the blocks and fault in their pages. Not timed."""
        self.blocks = [self.memory[index * size : (index + 1) * size] for index in range(batch)]
        self.filler = random.Random(size).randbytes(size)
        for block in self.blocks:
            block[:] = self.filler

    @abstractmethod
    def put(self, keys: list[str]) -> None: ...

    @abstractmethod
    def get(self, keys: list[str]) -> None: ...

    def borrow(self, keys: list[str]) -> None:
        """Get pointers to the cache's own copies of values, and release them. Only LMCache offers this."""
        raise NotImplementedError

    def delete(self, keys: list[str]) -> None:  # noqa: B027 - only `peers-memory` deletes values
        """Free the memory of values for the next case. Not timed."""

    def uncache(self, keys: list[str]) -> None:  # noqa: B027 - only Mooncake has such copies
        """Drop the copies in memory of values that are also on a drive. Not timed."""
