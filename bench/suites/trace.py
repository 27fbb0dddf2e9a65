"""Hit ratio and balance of a request trace on real cards."""

from __future__ import annotations

import statistics

from bench.measure import LruCache
from bench.options import Options
from bench.results import Result, require
from controlplane.local import LocalCluster
from controlplane.replay.replayer import Replayer

_CARDS = 4
_BLOCK_BYTES = 4096
_BYTES_ON_CARD = _BLOCK_BYTES + 64 + 128  # Plus the envelope and the software card's index entry.
_BOUNDED_BLOCKS = 10_000


def run(options: Options, result: Result) -> None:
    """Hit ratio on four cards, with and without eviction, next to one ideal LRU of the same size."""
    name, prompts = options.load_trace()
    distinct = len({key for keys in prompts for key in keys})
    # The read cache is off because it would add capacity that the LRU does not have.
    settings = {"read_cache_size": 0}
    result.conditions = {"trace": name, "requests": len(prompts), "block_bytes": _BLOCK_BYTES, **settings}
    for case, blocks in (
        ("no eviction", _CARDS * distinct),
        (f"room for {_BOUNDED_BLOCKS:,} blocks", _BOUNDED_BLOCKS),
    ):
        lru = LruCache(blocks)
        lru_hits = sum([*map(lru.access, keys), False].index(False) for keys in prompts)
        for _ in range(options.repeats):
            cluster = LocalCluster(
                cards=_CARDS, capacity=blocks // _CARDS * _BYTES_ON_CARD, settings=settings
            )
            with cluster, cluster.gateway.connect(strict=True, timeout=60.0) as client:
                replayer = Replayer(client, _BLOCK_BYTES)
                for keys in prompts:
                    replayer.serve(keys)
                stored = [card.stats()["keys"] for card in cluster.cards]
            require(not replayer.totals.wrong_blocks, "the gateway returned wrong blocks")
            result.add(case, "akv, % hits", name, 100 * replayer.totals.hit_ratio)
            result.add(case, "one LRU, % hits", name, 100 * lru_hits / replayer.totals.blocks)
            result.add(case, "fullest card / mean", name, max(stored) / statistics.mean(stored))
            if blocks >= distinct:
                result.add(case, "stored / distinct blocks", name, sum(stored) / distinct)
