"""An LRU stack whose operations take time per range of blocks, not per block."""

from __future__ import annotations

from bisect import bisect_left, bisect_right

NEVER = 0
_BUCKET = 128


class LruStack:
    """Records the last request that used each block. Requests are numbered from 1, and blocks from 0."""

    def __init__(self) -> None:
        # Run i covers the blocks from `_starts[i]` to the next run. The last run is unbounded and never used.
        self._starts = [0]
        self._last_uses = [NEVER]
        # `_blocks[r]` counts the blocks whose last use was by request r. Each entry of `_buckets` is the sum
        # of `_BUCKET` consecutive entries of `_blocks`.
        self._blocks: list[int] = []
        self._buckets: list[int] = []

    def runs(self, blocks: range) -> list[tuple[int, int]]:
        """Split a non-empty range into runs, as (number of blocks, last request that used the blocks)."""
        first = bisect_right(self._starts, blocks.start)
        end = bisect_left(self._starts, blocks.stop)
        runs = []
        start = blocks.start
        for index in range(first, end):
            runs.append((self._starts[index] - start, self._last_uses[index - 1]))
            start = self._starts[index]
        runs.append((blocks.stop - start, self._last_uses[end - 1]))
        return runs

    def use(self, blocks: range, request: int) -> None:
        """Record that `request` used a non-empty range, which moves the blocks to the top of the stack."""
        while len(self._blocks) <= request:
            self._blocks += [0] * _BUCKET
            self._buckets.append(0)
        for count, last_use in self.runs(blocks):
            self._blocks[last_use] -= count
            self._buckets[last_use // _BUCKET] -= count
        self._blocks[request] += len(blocks)
        self._buckets[request // _BUCKET] += len(blocks)
        first = bisect_left(self._starts, blocks.start)
        end = bisect_right(self._starts, blocks.stop)
        self._last_uses[first:end] = request, self._last_uses[end - 1]
        self._starts[first:end] = blocks.start, blocks.stop

    def used_after(self, request: int) -> int:
        """Count the distinct blocks that later requests have used: the request's stack distance."""
        bucket = request // _BUCKET + 1
        return sum(self._blocks[request + 1 : bucket * _BUCKET]) + sum(self._buckets[bucket:])
