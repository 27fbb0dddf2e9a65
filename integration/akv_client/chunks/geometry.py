"""Chunks, their keys and their transfer between host memory and the gateway.

A chunk is one block of one KV cache group. It consists of equal slices, one for each set of ranks with
different KV, and each slice is one value in akv.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product, takewhile
from typing import NamedTuple

from akv_client.identity.keys import part_key
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.card_queue import Outcome, Transfer
from akv_client.transfer.parts import Part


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
        """Return the most chunks, over all groups, that the restore of `tokens` loads."""
        total = 0
        for group in self.groups.values():
            count = math.ceil(tokens / group.chunk_tokens)
            if group.trailing_chunks is not None:
                count = min(count, group.trailing_chunks + 1)  # A window may start inside a chunk.
            total += count
        return total

    def prefix_tokens(self, groups: Iterable[int]) -> int:
        """Return the tokens of full attention in some consecutive chunks, given the group of each."""
        counts = Counter(groups)
        prefixes = (group for group in counts if not self.is_trailing(group))
        return max((counts[group] * self.groups[group].chunk_tokens for group in prefixes), default=0)

    def longest_restore(self, chunks: int, max_tokens: int) -> int:
        """Return the most tokens that a restore can cover, as a multiple of `alignment`.

        Args:
            chunks: The room for the restore, over all groups.
            max_tokens: An upper limit, which is rounded up to `alignment`.
        """
        lengths = range(self.alignment, max_tokens + self.alignment, self.alignment)
        return bisect_right(lengths, chunks, key=self.chunks_to_restore) * self.alignment


def _part(slice_index: int, group: int) -> bytes:
    return b"%d/%d" % (slice_index, group)


def _split(buffers: Sequence[memoryview], count: int) -> list[memoryview]:
    """Cut each buffer into `count` equal slices."""
    if count == 1:
        return list(buffers)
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

    def subset(self, indices: Iterable[int]) -> ChunkList:
        """Keep the chunks of these indices, of which there must be at least one."""
        chunks = [self.chunks[index] for index in indices]
        last = self._position(max(chunk.end for chunk in chunks))
        return replace(self, block_hashes=self.block_hashes[: last + 1], chunks=chunks)

    def hash_at(self, end: int) -> bytes | None:
        """Return the hash of the first `end` tokens, or None if they reach beyond the last chunk."""
        position = self._position(end)
        return self.block_hashes[position] if position < len(self.block_hashes) else None

    def keys_of(self, chunks: Iterable[tuple[int, int]], slices: Sequence[int]) -> list[bytes]:
        """Return the keys of any of the prompt's chunks, ordered by chunk and then by slice.

        Args:
            chunks: Pairs of a group and an end in tokens, which `block_hashes` must reach.
            slices: The indices of the slices to name of each chunk.
        """
        parts = {group: [_part(index, group) for index in slices] for group in self.geometry.groups}
        return [
            part_key(self.root + self.block_hashes[self._position(end)], part)
            for group, end in chunks
            for part in parts[group]
        ]

    async def load(
        self, store: BlockStore, slices: Sequence[int], buffers: Sequence[memoryview], transfer: Transfer
    ) -> int:
        """Read the chunks into host memory. This is a task for `store.submit`.

        Args:
            store: The connection to the gateway.
            slices: The indices of the slices to read of each chunk.
            buffers: One flat byte buffer per chunk, which these slices fill exactly and in order.
            transfer: The restore that they are part of, from `store.create_load`.

        Returns:
            The number of leading chunks that arrived whole. The other buffers have undefined contents, and
            must not be reused while `store.is_busy`.
        """
        values = await store.load(transfer, self.keys_of(self.chunks, slices), _split(buffers, len(slices)))
        return values // len(slices)

    async def store(self, store: BlockStore, slices: Sequence[int], buffers: Sequence[memoryview]) -> int:
        """Write the chunks from host memory. This is a task for `store.submit`.

        Args:
            store: The connection to the gateway.
            slices: The indices of the slices to write of each chunk.
            buffers: As for `load`. They must not change until the task ends, nor then while `store.is_busy`.

        Returns:
            The number of leading chunks that are on the card, including those that were there before.
        """
        blocks: dict[tuple[int, int], dict[int, memoryview]] = {
            pair: {} for pair in product(self.geometry.groups, slices)
        }
        values = _split(buffers, len(slices))
        for (chunk, slice_index), value in zip(product(self.chunks, slices), values, strict=True):
            blocks[chunk.group, slice_index][self._position(chunk.end)] = value
        parts = {}
        for (group, slice_index), by_position in blocks.items():
            stride = self.geometry.groups[group].chunk_tokens // self.geometry.hash_tokens
            parts[_part(slice_index, group)] = Part(by_position, self.geometry.is_trailing(group), stride)

        result = await store.store_parts([self.root + block_hash for block_hash in self.block_hashes], parts)
        stored_tokens = result.end * self.geometry.hash_tokens
        stored = [chunk.end <= stored_tokens for chunk in self.chunks]
        metric = "store_dropped_blocks" if result.outcome is Outcome.SHED else "store_failed_blocks"
        store.stats.record(metric, stored.count(False))
        return sum(takewhile(bool, stored))

    def _position(self, end: int) -> int:
        return end // self.geometry.hash_tokens - 1
