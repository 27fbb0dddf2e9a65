"""Shared memory for blocks on their way between an engine's device and the gateway."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from akv_client.client import Client

_MAX_SLAB_BLOCKS = 1024


class StagingPool:
    """A registered region divided into slabs, each of which holds one batch of blocks.

    Args:
        client: Allocates the region.
        total_bytes: Size of the region. It is exceeded if a slab would not hold a single block.
        block_bytes: Size of one block.
        slabs: Number of batches that can be in flight.
    """

    def __init__(self, client: Client, total_bytes: int, block_bytes: int, slabs: int) -> None:
        self.slab_blocks = min(max(1, int(total_bytes) // slabs // block_bytes), _MAX_SLAB_BLOCKS)
        slab_bytes = self.slab_blocks * block_bytes
        self.memory = client.allocate(slabs * slab_bytes).view
        self._client = client
        self._block_bytes = block_bytes
        self._lock = threading.Lock()
        self._free = [self.memory[index * slab_bytes : (index + 1) * slab_bytes] for index in range(slabs)]

    @contextmanager
    def lease(self) -> Iterator[memoryview | None]:
        """Lease a slab, or None if each is leased or may still be accessed by a request that timed out."""
        with self._lock:
            index = next((i for i, free in enumerate(self._free) if not self._client.is_busy(free)), None)
            slab = None if index is None else self._free.pop(index)
        try:
            yield slab
        finally:
            if slab is not None:
                with self._lock:
                    self._free.insert(0, slab)

    def split(self, slab: memoryview, count: int) -> list[memoryview]:
        """Return the buffers of a slab's first `count` blocks."""
        return [slab[index * self._block_bytes : (index + 1) * self._block_bytes] for index in range(count)]
