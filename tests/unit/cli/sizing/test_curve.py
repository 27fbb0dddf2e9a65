"""The curve against caches that are simulated block by block, one capacity at a time."""

from __future__ import annotations

import random
from collections import OrderedDict
from collections.abc import Sequence
from itertools import takewhile

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from akv.cli.replay.workload import Request
from akv.cli.sizing.curve import UNLIMITED, Totals, compute_curve
from akv.cli.sizing.layout import Layout
from akv.cli.sizing.stack import NEVER, LruStack

TRACE_BLOCK = 4
# A block is named by its position and the trace's id at its last token.
Block = tuple[int, int]


def branch_off(parent: Request | None, kept: int, new: range, missing_tokens: int = 0) -> Request:
    ranges = []
    for ids in parent.ranges if parent else ():
        ranges.append(ids[:kept])
        kept -= len(ranges[-1])
    ranges = [ids for ids in (*ranges, new) if ids]
    return Request(TRACE_BLOCK * sum(map(len, ranges)) - missing_tokens, tuple(ranges))


@st.composite
def prefix_trees(draw: st.DrawFn) -> list[Request]:
    requests: list[Request] = []
    next_id = 0
    for _ in range(draw(st.integers(1, 25))):
        parent = draw(st.sampled_from([None, *requests]))
        new = range(next_id, next_id := next_id + draw(st.integers(0 if parent else 1, 8)))
        requests.append(branch_off(parent, draw(st.integers(1, 30)), new, draw(st.integers(0, 3))))
    return requests


def blocks_of(request: Request, layout: Layout) -> list[Block]:
    ends, ids = range(layout.block_tokens, request.tokens + 1, layout.block_tokens), request.block_ids
    return list(enumerate(ids[(end - 1) // TRACE_BLOCK] for end in ends))


def simulate(requests: Sequence[Request], layout: Layout, capacity: int) -> Totals:
    """Run an LRU cache that evicts a request's checkpoints together, and then its prompt from the end."""
    cache: OrderedDict[tuple[bool, Block], int] = (
        OrderedDict()
    )  # The last use, by (is full attention, block).
    totals, used, window = Totals(), 0, layout.checkpoint_blocks
    chunks = {True: layout.full_chunks, False: layout.trailing_chunks}
    for number, request in enumerate(requests):
        blocks = blocks_of(request, layout)
        chain = [(True, block) for block in blocks if layout.full_chunks]
        trailing = [(False, block) for block in blocks if layout.trailing_chunks]
        matched = len(list(takewhile(cache.__contains__, chain))) if chain else len(blocks)
        hit = matched
        while not all(key in cache for key in trailing[max(0, hit - window) : hit]):
            hit -= 1
        ends = [hit, *layout.checkpoints(hit, matched if chain else hit, request.tokens)]
        checkpoints = [
            key for at, key in enumerate(trailing) if any(end - window <= at < end for end in ends)
        ]
        totals.hit_tokens += hit * layout.block_tokens
        totals.read_chunks += hit * layout.full_chunks + min(hit, window) * layout.trailing_chunks
        for key in checkpoints + chain[::-1]:
            if cache.pop(key, None) is None:
                totals.written_chunks += chunks[key[0]]
                used += chunks[key[0]]
            cache[key] = number
        evicting = None
        while cache and (used > capacity or (next(iter(cache))[0], next(iter(cache.values()))) == evicting):
            (is_full, _), last_use = cache.popitem(last=False)
            used, evicting = used - chunks[is_full], (False, last_use)
    return totals


@settings(deadline=None)
@given(st.lists(st.tuples(st.integers(0, 40), st.integers(1, 12), st.integers(0, 100)), max_size=30))
def test_stack_counts_distinct_blocks(uses: list[tuple[int, int, int]]) -> None:
    stack, last_uses, request = LruStack(), [NEVER] * 60, 1
    for start, length, step in uses:
        request += step
        stack.use(range(start, start + length), request)
        last_uses[start : start + length] = [request] * length
    assert [use for count, use in stack.runs(range(60)) for _ in range(count)] == last_uses
    for earlier in range(0, request + 1, 7):
        assert stack.used_after(earlier) == sum(use > earlier for use in last_uses)


@settings(deadline=None)
@given(prefix_trees(), st.integers(1, 9), st.lists(st.integers(0, 80), min_size=1, max_size=5))
def test_full_attention_equals_lru(requests: list[Request], block_tokens: int, capacities: list[int]) -> None:
    layout, capacities = Layout(block_tokens, 1, full_chunks=1), [*capacities, UNLIMITED]
    expected = [simulate(requests, layout, capacity) for capacity in capacities]
    assert compute_curve(requests, TRACE_BLOCK, layout, capacities) == expected


@settings(deadline=None)
@given(prefix_trees(), st.integers(1, 9), st.integers(0, 5))
def test_states_equal_an_unlimited_cache(requests: list[Request], block_tokens: int, interval: int) -> None:
    layout = Layout(block_tokens, 1, 1, trailing_chunks=3, checkpoint_blocks=1, interval_blocks=interval)
    assert compute_curve(requests, TRACE_BLOCK, layout, [UNLIMITED]) == [
        simulate(requests, layout, UNLIMITED)
    ]


def overlapping_chats() -> list[Request]:
    """Return 30 chats at a time behind one system prompt. Some turns rewrite the end of their history."""
    rng, system = random.Random(1), branch_off(None, 0, range(6))
    chats, requests, next_id = [system] * 30, [], 6
    for _ in range(1200):
        chat = rng.randrange(len(chats))
        parent = system if rng.random() < 0.1 else chats[chat]
        new = range(next_id, next_id := next_id + rng.randint(1, 9))
        chats[chat] = branch_off(parent, len(parent.block_ids) - rng.choice((0, 0, 1, 5)), new)
        requests.append(chats[chat])
    return requests


@pytest.mark.parametrize(
    ("full_chunks", "trailing_chunks", "checkpoint_blocks", "interval_blocks"),
    [(1, 3, 1, 2), (1, 3, 1, 0), (1, 5, 4, 4), (1, 1, 2, 8), (0, 1, 8, 4), (2, 1, 3, 0)],
)
def test_windows_and_states_are_close_to_lru(
    full_chunks: int, trailing_chunks: int, checkpoint_blocks: int, interval_blocks: int
) -> None:
    layout = Layout(TRACE_BLOCK, 1, full_chunks, trailing_chunks, checkpoint_blocks, interval_blocks)
    requests = overlapping_chats()
    tokens, stored = sum(r.tokens for r in requests), simulate(requests, layout, UNLIMITED).written_chunks
    capacities = [stored // share for share in (16, 8, 4, 1)]
    for capacity, totals in zip(
        capacities, compute_curve(requests, TRACE_BLOCK, layout, capacities), strict=True
    ):
        expected = simulate(requests, layout, capacity)
        assert totals.hit_tokens / tokens == pytest.approx(expected.hit_tokens / tokens, abs=0.002)
        # The curve counts the whole of a new window as written, even if it overlaps a stored one.
        assert totals.written_chunks == pytest.approx(expected.written_chunks, rel=0.03)
