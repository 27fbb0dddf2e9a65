"""Computes the hits of LRU caches of many capacities in one pass over a workload.

A block is cached if its stack distance, the amount of distinct data used since its last use, is below the
capacity (Mattson et al., 1970). As on a software card, a prompt is evicted from its end, and a hit needs the
whole prefix.

Every request uses all full-attention blocks of its prompt, so all capacities share one LRU stack for these
blocks. The use of a hybrid model's checkpoints depends on the capacity: a hit reads only one checkpoint, but
a miss rewrites all checkpoints of the prompt and so evicts more. Each capacity therefore has its own LRU
stack of checkpoints. The checkpoints used since a block's last use are added to that block's stack distance.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise

from akv.cli.replay.workload import Request
from akv.cli.sizing.layout import Layout
from akv.cli.sizing.stack import NEVER, LruStack

UNLIMITED = sys.maxsize
# The number of addresses reserved for each branch of the prefix tree. A block's address is the branch's base
# address plus the block's position in the prompt.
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
    """Simulate one initially empty cache per capacity, and return the totals in the same order.

    Args:
        requests: The workload, in arrival order.
        trace_block_tokens: Tokens per block id in `requests`.
        layout: The model's chunks.
        capacities: The cache sizes, in chunks.
    """
    chains = LruStack()
    branch_numbers: dict[int, int] = {}
    caches = [_Cache(layout, capacity, chains) for capacity in capacities]
    for number, request in enumerate(requests, start=1):
        prompt = _Prompt(request, trace_block_tokens, layout, branch_numbers)
        runs = _stored_prefix(prompt, chains)
        for cache in caches:
            cache.serve(prompt, runs, number)
        for blocks in prompt.chain:
            chains.use(blocks, number)
    return [cache.totals for cache in caches]


class _Prompt:
    """The addresses of a prompt's whole blocks, in the engine's block size.

    Adds the prompt's new branches to `branch_numbers`. Branches are numbered in order of appearance, because
    ids may be negative or random, and `LruStack` is fast only if new addresses come last.
    """

    def __init__(
        self, request: Request, trace_block_tokens: int, layout: Layout, branch_numbers: dict[int, int]
    ) -> None:
        self._layout = layout
        self.tokens = request.tokens
        self._branches: list[tuple[int, int, int]] = []
        self.length = position = 0
        for ids in request.ranges:
            # Within a range of consecutive ids, id minus position is constant. A block id has the same
            # position in every prompt, so this difference identifies the branch of the prefix tree.
            branch = branch_numbers.setdefault(ids.start - position, len(branch_numbers)) * _BRANCH_ADDRESSES
            position += len(ids)
            end = min(position * trace_block_tokens, request.tokens) // layout.block_tokens
            if end > self.length:
                self._branches.append((branch, self.length, end))
                self.length = end
        self.chain = [range(branch + start, branch + stop) for branch, start, stop in self._branches]

    def backwards(self, end: int) -> Iterator[tuple[int, int]]:
        """Yield (prefix length in blocks, address of the prefix's last block), from `end` down to 1."""
        for branch, start, stop in reversed(self._branches):
            for length in range(min(end, stop), start, -1):
                yield length, branch + length - 1

    def checkpoint(self, end: int, previous: int = 0) -> list[range]:
        """Return the addresses of the checkpoint at `end` blocks, excluding blocks before `previous`."""
        first = max(previous, self._layout.first_needed(end))
        return [
            range(branch + max(first, start), branch + min(end, stop))
            for branch, start, stop in self._branches
            if max(first, start) < min(end, stop)
        ]


@dataclass(frozen=True)
class _Run:
    """Consecutive blocks of a prompt that were last used by the same request.

    `distance` is the stack distance of the first block, in blocks.
    """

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
    """A simulated cache of one capacity.

    A request's checkpoints are evicted together, and before the request's full-attention blocks.
    """

    def __init__(self, layout: Layout, capacity: int, chains: LruStack) -> None:
        self._layout = layout
        self._capacity = capacity
        self._chains = chains
        self._trailing = LruStack()
        # The addresses at which a checkpoint may end, so that `_last_checkpoint` can skip other positions.
        self._checkpoint_ends: set[int] = set()
        self.totals = Totals()

    def serve(self, prompt: _Prompt, runs: list[_Run], number: int) -> None:
        layout = self._layout
        hit = matched = self._match(runs)
        if layout.trailing_chunks:
            hit = self._last_checkpoint(prompt, matched)
            self._use_checkpoints(prompt, hit, matched, number)
        self.totals.hit_tokens += hit * layout.block_tokens
        self.totals.read_chunks += hit * layout.full_chunks
        self.totals.written_chunks += (prompt.length - matched) * layout.full_chunks

    def _match(self, runs: list[_Run]) -> int:
        """Return the number of leading blocks whose full-attention chunks are cached."""
        matched = 0
        chunks = self._layout.full_chunks
        for run in runs:
            remaining = self._remaining_chunks(run.distance, run.last_use)
            if remaining < run.blocks * chunks:
                return matched + (remaining // chunks if remaining > 0 else 0)
            matched += run.blocks
        return matched

    def _remaining_chunks(self, distance: int, request: int) -> int:
        """Return the capacity in chunks, minus `distance` blocks and the checkpoints used after `request`."""
        remaining = self._capacity - distance * self._layout.full_chunks
        if self._layout.trailing_chunks:
            remaining -= self._trailing.used_after(request) * self._layout.trailing_chunks
        return remaining

    def _last_checkpoint(self, prompt: _Prompt, matched: int) -> int:
        for end, address in prompt.backwards(matched):
            if self._layout.first_needed(end) == end:
                return end
            # Always try `matched`, because overlapping windows also cover positions between checkpoint ends.
            if (end == matched or address in self._checkpoint_ends) and self._can_resume(prompt, end):
                self._checkpoint_ends.add(address)
                return end
        return 0

    def _can_resume(self, prompt: _Prompt, end: int) -> bool:
        oldest = min(use for blocks in prompt.checkpoint(end) for _, use in self._trailing.runs(blocks))
        return (
            oldest != NEVER and self._remaining_chunks(self._chains.used_after(oldest - 1), oldest - 1) >= 0
        )

    def _use_checkpoints(self, prompt: _Prompt, hit: int, matched: int, number: int) -> None:
        """Read the checkpoint at `hit`, and write the checkpoints of the prefill that follows."""
        read = prompt.checkpoint(hit)
        junction = matched if self._layout.full_chunks else hit
        written = []
        for previous, end in pairwise([hit, *self._layout.checkpoints(hit, junction, prompt.tokens)]):
            if new := prompt.checkpoint(end, previous):
                written += new
                self._checkpoint_ends.add(new[-1][-1])
        for blocks in read + written:
            self._trailing.use(blocks, number)
        self.totals.read_chunks += sum(map(len, read)) * self._layout.trailing_chunks
        self.totals.written_chunks += sum(map(len, written)) * self._layout.trailing_chunks
