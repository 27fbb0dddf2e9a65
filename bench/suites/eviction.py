"""Prefix hit ratio of full cards, between one global LRU and the offline optimum."""

from __future__ import annotations

import heapq
import sys
from collections.abc import Iterator, Sequence
from itertools import takewhile

from bench.chats import generate_chats
from bench.measure import LruCache
from bench.options import Options
from bench.results import Result, require
from controlplane.local import LocalCluster
from controlplane.replay.replayer import Prompt, Replayer

_CARDS = 4
_PERCENTS = (5, 10, 25)
_BLOCK_BYTES = 512
_BYTES_ON_CARD = _BLOCK_BYTES + 64 + 128  # Plus the envelope and the software card's charge per key.
_MIN_BLOCKS_PER_CARD = (64 << 10) // _BYTES_ON_CARD + 1
# A busy machine must not cause misses.
_SETTINGS = {"lookup_timeout_ms": 30_000, "io_timeout_ms": 60_000}


def run(options: Options, result: Result) -> None:
    """Prefix hit ratio at 5, 10 and 25 % of the working set, next to LRU and the offline optimum.

    Hit ratios do not depend on speed, so each case runs once.
    """
    result.conditions = {"cards": _CARDS, "block_bytes": _BLOCK_BYTES, **_SETTINGS}
    for name, prompts in _workloads(options):
        distinct = len({key for keys in prompts for key in keys})
        for percent in _PERCENTS[-1:] if options.quick else _PERCENTS:
            case = f"{name}, {percent} %"
            print(f"Replaying {case}", file=sys.stderr)
            per_card = max(distinct * percent // 100 // _CARDS, _MIN_BLOCKS_PER_CARD)
            lru, best = lru_hits(prompts, per_card * _CARDS), optimal_hits(prompts, per_card * _CARDS)
            ours = _replay(prompts, per_card)
            for system, hits in (("LRU", lru), ("akv", ours), ("optimum", best)):
                result.add(case, system, "% hits", 100 * hits / sum(map(len, prompts)))


def lru_hits(prompts: Sequence[Prompt], capacity: int) -> int:
    """Return the prefix hits of an exact LRU cache of `capacity` blocks."""
    cache = LruCache(capacity)
    return sum([*map(cache.access, keys), False].index(False) for keys in prompts)


def optimal_hits(prompts: Sequence[Prompt], capacity: int) -> int:
    """Return the prefix hits of Belady's algorithm, which evicts the block that is next needed last.

    A block is never needed before its parent, so evicting the deepest among equals keeps prefixes whole.
    """
    next_use: dict[bytes, int] = {}
    next_uses = []
    for number in reversed(range(len(prompts))):
        next_uses.append([next_use.get(key, len(prompts)) for key in prompts[number]])
        next_use.update(dict.fromkeys(prompts[number], number))

    hits = 0
    stored: set[bytes] = set()
    # Outdated entries name past requests, so they never reach the top.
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
    yield options.load_trace()
    if options.trace or options.quick:
        return
    yield "chats", generate_chats().turns
    yield "chats with a system prompt", generate_chats(system_tokens=2000).turns


def _replay(prompts: Sequence[Prompt], blocks_per_card: int) -> int:
    cluster = LocalCluster(cards=_CARDS, capacity=blocks_per_card * _BYTES_ON_CARD, settings=_SETTINGS)
    with cluster, cluster.gateway.connect(strict=True, timeout=60.0) as client:
        replayer = Replayer(client, _BLOCK_BYTES)
        # A PUT starts at the first block that could not be read, so later hits do not count.
        hits = sum(len(keys) - replayer.serve(keys).put_blocks for keys in prompts)
    require(not replayer.totals.wrong_blocks, "the gateway returned wrong blocks")
    return hits
