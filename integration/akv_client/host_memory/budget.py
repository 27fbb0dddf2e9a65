"""Sizes an engine's pool or staging buffers from its share of the host's memory."""

from __future__ import annotations

from dataclasses import dataclass

# An automatic size takes this part of the engine's share. The rest is for the engine's processes, the page
# cache and akv's own programs.
POOL_FRACTION = 1 / 2
# Each GPU maps the whole pool, with 2 to 3 MiB of page tables per GiB in the GPU's own memory. vLLM may
# leave only 1 GiB of that memory free, so a pool of 1 TB would make the engine run out of memory.
MAX_AUTOMATIC_BYTES = 128 << 30
_MAX_STAGING_BYTES = 8 << 30  # It caches nothing, so more would not help.
_CONCURRENT_RESTORES = 4


def automatic_bytes(share: int) -> int:
    """Return the default size of the pool of an engine that has `share` bytes of host memory to itself."""
    return min(int(share * POOL_FRACTION), MAX_AUTOMATIC_BYTES)


@dataclass(frozen=True)
class MemoryBudget:
    """The host memory of one engine on one node.

    Attributes:
        share: The engine's share of the host's memory, in bytes.
        free: The bytes that are free under all of its memory limits.
        requested: The size that the user chose, in bytes, or 0 for an automatic size.
        device_chunks: The capacity of the device's KV cache.
        request_chunks: The chunks that the restore of the longest request loads.
    """

    share: int
    free: int
    requested: int
    device_chunks: int
    request_chunks: int

    def fits_pool(self, chunk_bytes: int) -> bool:
        """Return True if a pool could hold a few of the longest restores, each of which must fit whole.

        Free memory does not count, so that all workers and all equal replicas get the same answer.
        """
        needed = min(self.device_chunks, _CONCURRENT_RESTORES * self.request_chunks) * chunk_bytes
        if self.requested:
            return self.requested >= needed
        # The cap alone does not cost a large host its pool, provided that the longest restore still fits.
        longest = min(self.device_chunks, self.request_chunks) * chunk_bytes
        return self.share * POOL_FRACTION >= needed and automatic_bytes(self.share) >= longest

    def pool_chunks(self, chunk_bytes: int, *, delays_start: bool = False) -> int:
        """Return the capacity in chunks, at least 1, of a pool that all workers share.

        Args:
            chunk_bytes: The size of a chunk.
            delays_start: The pool cannot grow in the background, so by default it is only a buffer.
        """
        chunks = self._size // chunk_bytes
        if delays_start and not self.requested:
            chunks = min(chunks, self._buffer_chunks)
        return max(1, chunks)

    def staging_slices(self, slice_bytes: int, workers: int) -> int:
        """Return the slices, at least 3, in the staging buffer of each of the node's `workers`."""
        slices = self._size // workers // slice_bytes
        if not self.requested:
            slices = min(slices, _MAX_STAGING_BYTES // slice_bytes, self._buffer_chunks)
        return max(3, slices)  # One for loads, and one for each kind of store.

    @property
    def _buffer_chunks(self) -> int:
        return 2 * self.device_chunks  # Room for as many waiting stores as restores.

    @property
    def _size(self) -> int:
        return self.requested or automatic_bytes(min(self.share, self.free))
