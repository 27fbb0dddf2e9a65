"""Prefix hits and write amplification of full file cards."""

from __future__ import annotations

import heapq
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import takewhile

from akv.cli.local import LocalCluster
from akv.cli.replay.replayer import Prompt, Replayer
from akv.cli.replay.trace import BLOCK_TOKENS, block_key
from bench.chats import generate_chats
from bench.measure import LruCache
from bench.options import Options
from bench.results import Result, require

_CARDS = 4
_PERCENTS = (5, 10, 25)
_BLOCK_BYTES = 3840
# With its envelope, record header and table entry, a block nearly fills one of a segment's 4 KiB pages.
_BYTES_ON_CARD = _BLOCK_BYTES + 64 + 64 + 44
_MIN_BLOCKS_PER_CARD = 64
_MIN_KEYS = 1024
# A segment must fit two values of the maximum size. With the default maximum, a small card would have only
# eight segments.
_MAX_VALUE = "4K"
# A busy machine must not cause misses.
_SETTINGS = {"lookup_timeout_ms": 30_000, "io_timeout_ms": 60_000}


@dataclass(frozen=True)
class _Outcome:
    """A replay's prefix hits in blocks, write amplification, and final ratio of live data to capacity."""

    hits: int
    amplification: float
    live_share: float


def run(options: Options, result: Result) -> None:
    """Prefix hits and write amplification of file cards with 5, 10 and 25 % of the working set.

    The results do not depend on speed, so each case runs once.
    """
    result.conditions = {"cards": _CARDS, "block_bytes": _BLOCK_BYTES, "max_value": _MAX_VALUE, **_SETTINGS}
    for name, prompts in _workloads(options):
        distinct = len({key for keys in prompts for key in keys})
        blocks = sum(map(len, prompts))
        for percent in _PERCENTS[-1:] if options.quick else _PERCENTS:
            case = f"{name}, {percent} %"
            print(f"Replaying {case}", file=sys.stderr)
            per_card = max(distinct * percent // 100 // _CARDS, _MIN_BLOCKS_PER_CARD)
            lru = lru_hits(prompts, per_card * _CARDS)
            best = optimal_hits(prompts, per_card * _CARDS)
            ours = _replay(prompts, per_card)
            for system, hits in (("LRU", lru), ("akv", ours.hits), ("optimum", best)):
                result.add(case, system, "% hits", 100 * hits / blocks)
            result.add(case, "bytes written / stored", "full cards", ours.amplification)
            result.add(case, "live bytes / capacity", "full cards", ours.live_share)
            result.add(case, "prefill / prefill of LRU", "full cards", (blocks - ours.hits) / (blocks - lru))


def lru_hits(prompts: Sequence[Prompt], capacity: int) -> int:
    """Return the prefix hits of an exact LRU cache of `capacity` blocks."""
    cache = LruCache(capacity)
    return sum([*map(cache.access, keys), False].index(False) for keys in prompts)


def optimal_hits(prompts: Sequence[Prompt], capacity: int) -> int:
    """Return the prefix hits of Belady's algorithm, which evicts the block whose next use is furthest away.

    Ties evict the block that is latest in its prompt. A block is never needed before its parent, so the
    stored prefixes have no gaps.
    """
    next_use: dict[bytes, int] = {}
    next_uses = []
    for number in reversed(range(len(prompts))):
        next_uses.append([next_use.get(key, len(prompts)) for key in prompts[number]])
        next_use.update(dict.fromkeys(prompts[number], number))

    hits = 0
    stored: set[bytes] = set()
    # The heap has the latest next use on top. Outdated entries refer to past requests, so they never reach
    # the top and need not be removed.
    heap: list[tuple[int, int, bytes]] = []
    for keys, uses in zip(prompts, reversed(next_uses), strict=True):
        hits += len(list(takewhile(stored.__contains__, keys)))
        stored.update(keys)
        for depth, (key, use) in enumerate(zip(keys, uses, strict=True)):
            heapq.heappush(heap, (-use, -depth, key))
        while len(stored) > capacity:
            stored.discard(heapq.heappop(heap)[2])
    return hits


def _workloads(options: Options) -> Iterator[tuple[str, Sequence[Prompt]]]:
    """Yield the selected trace, or else the generated workloads."""
    name, workload = options.load_workload()
    # A block id identifies its whole prefix, so keeping every `step`th id merges an agentic trace's short
    # blocks into blocks of `BLOCK_TOKENS`.
    step = BLOCK_TOKENS // workload.block_tokens
    shared_key = cache(block_key)
    yield name, [list(map(shared_key, request.block_ids[step - 1 :: step])) for request in workload.requests]
    if options.trace or options.quick:
        return
    yield "chats", generate_chats().turns
    yield "chats with a system prompt", generate_chats(system_tokens=2000).turns


def _replay(prompts: Sequence[Prompt], blocks_per_card: int) -> _Outcome:
    capacity = blocks_per_card * _BYTES_ON_CARD
    options = ("--max-value", _MAX_VALUE, "--max-keys", str(max(2 * blocks_per_card, _MIN_KEYS)))
    with LocalCluster(cards=0, gateways=0, persistent=True, settings=_SETTINGS) as cluster:
        for _ in range(_CARDS):
            cluster.add_card(capacity, options=options)
        cluster.add_gateway()
        cluster.wait_active()

        def total(counter: str) -> int:
            return sum(card.stats()[counter] for card in cluster.cards)

        with cluster.gateway.connect(strict=True, timeout=60.0) as client:
            replayer = Replayer(client, _BLOCK_BYTES)
            remaining = iter(prompts)
            # Fill the cards before measuring. A card copies no records until it is full, so this phase would
            # understate the write amplification.
            for keys in remaining:
                replayer.serve(keys)
                if replayer.totals.stored_blocks >= blocks_per_card * _CARDS:
                    break
            stored_before = total("bytes_stored")
            written_before = total("file_bytes_written")
            for keys in remaining:
                replayer.serve(keys)

        stored = total("bytes_stored") - stored_before
        require(not replayer.totals.wrong_blocks, "the gateway returned wrong blocks")
        require(stored > 0, "the trace does not fill the cards; use a longer one")
        return _Outcome(
            # A PUT starts at the first block that could not be read, so later hits do not count.
            hits=replayer.totals.blocks - replayer.totals.put_blocks,
            amplification=(total("file_bytes_written") - written_before) / stored,
            live_share=total("keys") / (blocks_per_card * _CARDS),
        )
