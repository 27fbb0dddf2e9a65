"""Computes the hits of LRU caches of many capacities in one pass over a workload.

A block is cached if its stack distance, the amount of distinct data used since its last use, is below the
capacity (Mattson et al., 1970). As on a software card, a prompt is evicted from its end, and a hit needs the
whole prefix.

Every request uses all full-attention blocks of its prompt, so one stack serves all capacities. That does not
hold for windows and states: a hit reads only one checkpoint, but a miss writes all of them again and so
evicts more. Each capacity therefore has its own stack of checkpoints, which adds to the distances.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from controlplane.replay.workload import Request
from controlplane.sizing.layout import Layout
from controlplane.sizing.stack import NEVER, LruStack

UNLIMITED = sys.maxsize
# The address of a block is that of its branch of the prefix tree plus its position in the prompt.
_BRANCH_ADDRESSES = 1 << 26


@dataclass
class Totals:
    """The traffic of one cache over a workload."""

    hit_tokens: int = 0
    read_chunks: int = 0
    written_chunks: int = 0


def compute_curve(
    requests: Iterable[Request], trace_block_tokens: int, layout: Layout, capacities: Sequence[int]
) -> list[Totals]:
    """Return the totals for each capacity, which is a number of chunks. The caches start empty."""
    chains = LruStack()
    caches = [_Cache(layout, capacity, chains) for capacity in capacities]
    for number, request in enumerate(requests, start=1):
        prompt = _Prompt(request, trace_block_tokens, layout)
        runs = _stored_prefix(prompt, chains)
        for cache in caches:
            cache.serve(prompt, runs, number)
        for blocks in prompt.chain:
            chains.use(blocks, number)
    return [cache.totals for cache in caches]


class _Prompt:
    """The addresses of a prompt's whole blocks, in the engine's block size.

    The blocks of periodic checkpoints are numbered apart from the others, so that all checkpoints of a long
    prompt form one range.
    """

    def __init__(self, request: Request, trace_block_tokens: int, layout: Layout) -> None:
        self._layout = layout
        self._branches: list[tuple[int, int, int]] = []
        self.length = position = 0
        for ids in request.ranges:
            # An id fixes its position, so their difference is the same in all prompts that have the block.
            branch = (ids.start - position + _BRANCH_ADDRESSES) * _BRANCH_ADDRESSES
            position += len(ids)
            end = min(position * trace_block_tokens, request.tokens) // layout.block_tokens
            if end > self.length:
                self._branches.append((branch, self.length, end))
                self.length = end
        self.chain = [range(branch + start, branch + stop) for branch, start, stop in self._branches]
        self._ranges: dict[tuple[int, int], tuple[list[range], list[range]]] = {}

    def address(self, position: int) -> int:
        return next(branch + position for branch, _, stop in self._branches if position < stop)

    def checkpoint(self, end: int) -> list[range]:
        """Return the trailing blocks that an engine needs to resume after `end` blocks."""
        periodic, others = self.trailing(end - self._layout.checkpoint_blocks, end)
        return periodic + others

    def trailing(self, start: int, stop: int) -> tuple[list[range], list[range]]:
        """Return the trailing blocks between two positions: those of periodic checkpoints, and the others."""
        if (start, stop) not in self._ranges:
            periodic, others = [], []
            for branch, branch_start, branch_stop in self._branches:
                if (first := max(start, branch_start)) < (end := min(stop, branch_stop)):
                    before, until = self._layout.periodic_blocks(first), self._layout.periodic_blocks(end)
                    periodic.append(range(branch + before, branch + until))
                    upper_half = branch + _BRANCH_ADDRESSES // 2
                    others.append(range(upper_half + first - before, upper_half + end - until))
            self._ranges[start, stop] = list(filter(None, periodic)), list(filter(None, others))
        return self._ranges[start, stop]


@dataclass(frozen=True)
class _Run:
    """Consecutive blocks of a prompt with one last use, and the stack distance of the first in blocks."""

    blocks: int
    last_use: int
    distance: int


def _stored_prefix(prompt: _Prompt, chains: LruStack) -> list[_Run]:
    lengths: Counter[int] = Counter()
    for count, last_use in (run for blocks in prompt.chain for run in chains.runs(blocks)):
        if last_use == NEVER:
            break
        lengths[last_use] += count
    return [_Run(count, last_use, chains.used_after(last_use)) for last_use, count in lengths.items()]


class _Cache:
    """One capacity. A request's checkpoints are evicted together, and before its full-attention blocks."""

    def __init__(self, layout: Layout, capacity: int, chains: LruStack) -> None:
        self._layout, self._capacity, self._chains = layout, capacity, chains
        self._trailing = LruStack()
        # The addresses at which a checkpoint may end, apart from periodic ones. They shorten the search.
        self._checkpoint_ends: set[int] = set()
        self.totals = Totals()

    def serve(self, prompt: _Prompt, runs: list[_Run], number: int) -> None:
        layout = self._layout
        hit = matched = self._match(runs)
        if layout.trailing_groups:
            self._checkpoint_ends.update(prompt.address(end - 1) for end in (matched, prompt.length) if end)
            hit = next((end for end in range(matched, 0, -1) if self._can_resume(prompt, end)), 0)
            self._use_checkpoints(prompt, hit, matched, number)
        self.totals.hit_tokens += hit * layout.block_tokens
        self.totals.read_chunks += hit * layout.full_groups
        self.totals.written_chunks += (prompt.length - matched) * layout.full_groups

    def _match(self, runs: list[_Run]) -> int:
        """Return the number of leading blocks whose full-attention chunks are cached."""
        matched, groups = 0, self._layout.full_groups
        for run in runs:
            room = self._room(run.distance, run.last_use)
            if room < run.blocks * groups:
                return matched + (room // groups if room > 0 else 0)
            matched += run.blocks
        return matched

    def _room(self, distance: int, request: int) -> int:
        """Return the chunks left beside `distance` blocks and the checkpoints used after a request."""
        room = self._capacity - distance * self._layout.full_groups
        if self._layout.trailing_groups:
            room -= self._trailing.used_after(request) * self._layout.trailing_groups
        return room

    def _can_resume(self, prompt: _Prompt, end: int) -> bool:
        interval = self._layout.interval_blocks
        is_periodic = interval and end % interval == 0
        if not is_periodic and prompt.address(end - 1) not in self._checkpoint_ends:
            return False
        oldest = min(use for blocks in prompt.checkpoint(end) for _, use in self._trailing.runs(blocks))
        return oldest != NEVER and self._room(self._chains.used_after(oldest - 1), oldest - 1) >= 0

    def _use_checkpoints(self, prompt: _Prompt, hit: int, matched: int, number: int) -> None:
        """Read the checkpoint at `hit`, and write those of the prefill that follows."""
        read = prompt.checkpoint(hit)
        written = list(prompt.trailing(hit, prompt.length)[0])
        # vLLM also keeps a checkpoint where the full-attention blocks matched but none was found.
        start = hit
        for end in (matched if self._layout.full_groups else hit, prompt.length):
            if end > start:
                written += prompt.trailing(max(start, end - self._layout.checkpoint_blocks), end)[1]
                start = end
        for blocks in read + written:
            self._trailing.use(blocks, number)
        self.totals.read_chunks += sum(map(len, read)) * self._layout.trailing_groups
        self.totals.written_chunks += sum(map(len, written)) * self._layout.trailing_groups
