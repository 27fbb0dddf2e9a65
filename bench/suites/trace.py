"""Hit ratio and balance of a request trace on real cards."""

from __future__ import annotations

import statistics

from akvcli.local import LocalCluster
from akvcli.replay.replayer import Replayer, unlimited_cache_hits
from bench.options import Options
from bench.results import Result, require

_CARDS = 4
_BLOCK_BYTES = 4096
_BYTES_ON_CARD = _BLOCK_BYTES + 64 + 128  # Plus the envelope and the software card's index entry.


def run(options: Options, result: Result) -> None:
    """Hit ratio and balance on four cards that never fill, next to one unlimited cache."""
    name, prompts = options.load_trace()
    distinct = len({key for keys in prompts for key in keys})
    result.conditions = {"trace": name, "requests": len(prompts), "block_bytes": _BLOCK_BYTES}
    case, lru_hits = "no eviction", sum(unlimited_cache_hits(prompts))
    for _ in range(options.repeats):
        cluster = LocalCluster(cards=_CARDS, capacity=distinct * _BYTES_ON_CARD)
        with cluster, cluster.gateway.connect(strict=True, timeout=60.0) as client:
            replayer = Replayer(client, _BLOCK_BYTES)
            for keys in prompts:
                replayer.serve(keys)
            stored = [card.stats()["keys"] for card in cluster.cards]
        require(not replayer.totals.wrong_blocks, "the gateway returned wrong blocks")
        result.add(case, "akv, % hits", name, 100 * replayer.totals.hit_ratio)
        result.add(case, "one LRU, % hits", name, 100 * lru_hits / replayer.totals.blocks)
        result.add(case, "fullest card / mean", name, max(stored) / statistics.mean(stored))
        result.add(case, "stored / distinct blocks", name, sum(stored) / distinct)
