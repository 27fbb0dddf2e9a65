"""Chunks, their keys and their transfer between host memory and the gateway.

A chunk is one block of one KV cache group. It consists of equal slices, one for each set of ranks with
different KV, and each slice is one value in akv.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from typing import NamedTuple

from akv_client.connector.keys import part_key
from akv_client.connector.store import BlockStore


class Chunk(NamedTuple):
    """A chunk of a prompt: the id of its group, and the token position at which it ends."""

    group: int
    end: int


@dataclass(frozen=True)
class Group:
    """A KV cache group.

    Attributes:
        chunk_tokens: Tokens per chunk.
        trailing_chunks: The number of last chunks that a restore needs: those of a sliding window, or 1 for a
            recurrent state. None for full attention, which needs all.
    """

    chunk_tokens: int
    trailing_chunks: int | None = None


@dataclass(frozen=True)
class Geometry:
    """The division of a prompt into chunks.

    Attributes:
        groups: The KV cache groups by id.
        hash_tokens: Tokens per block hash. It divides every group's `chunk_tokens`.
    """

    groups: Mapping[int, Group]
    hash_tokens: int

    @property
    def alignment(self) -> int:
        """The distance in tokens between the positions at which a chunk of every group ends."""
        return math.lcm(*(group.chunk_tokens for group in self.groups.values()))

    def is_trailing(self, group: int) -> bool:
        """Return True for a group of sliding windows or recurrent states."""
        return self.groups[group].trailing_chunks is not None

    def chunks_to_restore(self, tokens: int) -> int:
        """Count the chunks that the restore of a prompt loads, at most."""
        total = 0
        for group in self.groups.values():
            count = math.ceil(tokens / group.chunk_tokens)
            if group.trailing_chunks is not None:
                count = min(count, group.trailing_chunks + 1)  # A window may start inside a chunk.
            total += count
        return total

    def longest_restore(self, chunks: int, max_tokens: int) -> int:
        """Return the most tokens that `chunks` can restore, up to `max_tokens` in whole chunks."""
        lengths = range(self.alignment, max_tokens + self.alignment, self.alignment)
        return bisect_right(lengths, chunks, key=self.chunks_to_restore) * self.alignment


def _part(slice_index: int, group: int) -> bytes:
    return b"%d/%d" % (slice_index, group)


def _split(buffers: Sequence[memoryview], count: int) -> list[memoryview]:
    """Cut each buffer into `count` equal slices."""
    slices: list[memoryview] = []
    for buffer in buffers:
        size = buffer.nbytes // count
        slices += (buffer[start : start + size] for start in range(0, buffer.nbytes, size))
    return slices


@dataclass(frozen=True)
class ChunkList:
    """Chunks of one prompt, with everything that determines their keys. It can be sent to a worker.

    Attributes:
        root: The fingerprint of what the block hashes leave out, such as the weights.
        block_hashes: The prompt's hashes, from its start to the end of the last chunk.
    """

    geometry: Geometry
    root: bytes
    block_hashes: Sequence[bytes]
    chunks: Sequence[Chunk]

    def keys(self, slices: Sequence[int]) -> list[bytes]:
        """Return the keys of the given slices, ordered by chunk and then by slice."""
        return [
            part_key(self.root + self.block_hashes[self._position(chunk)], _part(slice_index, chunk.group))
            for chunk, slice_index in product(self.chunks, slices)
        ]

    async def load(
        self, store: BlockStore, slices: Sequence[int], buffers: Sequence[memoryview], deadline: float
    ) -> int:
        """Read the chunks.

        Args:
            store: The connection to the gateway.
            slices: The slices to read of each chunk.
            buffers: One buffer per chunk, which these slices fill exactly.
            deadline: A `time.monotonic()` value.

        Returns:
            The number of leading chunks that arrived whole.
        """
        values = await store.load_chain(self.keys(slices), _split(buffers, len(slices)), deadline)
        loaded = values // len(slices)
        store.stats.record("load_failed_blocks", len(self.chunks) - loaded)
        return loaded

    async def store(
        self, store: BlockStore, slices: Sequence[int], buffers: Sequence[memoryview], deadline: float
    ) -> int:
        """Write the chunks, with the arguments of `load`. Returns their number, or 0 if any failed."""
        parts: dict[bytes, dict[int, memoryview]] = {}
        trailing = set()
        for group, slice_index in product(self.geometry.groups, slices):
            parts[_part(slice_index, group)] = {}
            if self.geometry.is_trailing(group):
                trailing.add(_part(slice_index, group))
        values = _split(buffers, len(slices))
        for (chunk, slice_index), value in zip(product(self.chunks, slices), values, strict=True):
            parts[_part(slice_index, chunk.group)][self._position(chunk)] = value

        hashes = [self.root + block_hash for block_hash in self.block_hashes]
        if await store.store_parts(hashes, parts, deadline, trailing):
            return len(self.chunks)
        store.stats.record("store_failed_blocks", len(self.chunks))
        return 0

    def _position(self, chunk: Chunk) -> int:
        return chunk.end // self.geometry.hash_tokens - 1
