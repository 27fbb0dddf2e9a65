"""Cost of a prefix lookup as the number of cards grows."""

from __future__ import annotations

import os
import statistics
import time
from contextlib import ExitStack
from itertools import product

from akv_client import Client

from akv.cli.local import LocalCluster
from bench.measure import shuffled
from bench.options import Options
from bench.results import Result, require

_KEYS = 2048
_STORED_KEYS = {"all stored": _KEYS, "half stored": _KEYS // 2, "none stored": 0}


def run(options: Options, result: Result) -> None:
    """Latency of match_prefix for 2,048 keys on 1, 8 and 64 cards.

    One gateway writes and another looks up, and each prompt is looked up only once, so location hints
    cannot help.
    """
    calls = 2 if options.quick else 20
    # A quick run is a smoke test, and on a busy machine the default timeout would cut its lookups short.
    settings = {"lookup_timeout_ms": 30_000} if options.quick else {}
    result.conditions = {"keys": _KEYS, "calls_per_sample": calls, **settings}
    with ExitStack() as stack:
        clients = {}
        for cards in (1, 8, 64):
            cluster = stack.enter_context(LocalCluster(cards=cards, gateways=2, settings=settings))
            clients[cards] = [
                stack.enter_context(gateway.connect(timeout=60.0)) for gateway in cluster.gateways
            ]
        for repeat, (case, stored) in product(range(options.repeats), _STORED_KEYS.items()):
            medians = {
                cards: statistics.median(_lookup_ms(stored, *clients[cards]) for _ in range(calls))
                for cards in shuffled(clients, repeat, case)
            }
            result.add(case, "1 card, ms", "match_prefix", medians[1])
            result.add(case, "8 cards, ms", "match_prefix", medians[8])
            result.add(case, "64 cards, ms", "match_prefix", medians[64])
            result.add(case, "8 ÷ 1", "match_prefix", medians[8] / medians[1])
            result.add(case, "64 ÷ 8", "match_prefix", medians[64] / medians[8])


def _lookup_ms(stored: int, writer: Client, reader: Client) -> float:
    keys = [os.urandom(32) for _ in range(_KEYS)]
    writer.put(keys[:stored], [bytes(64)] * stored)
    started = time.perf_counter()
    matched = reader.match_prefix(keys)
    elapsed = time.perf_counter() - started
    require(matched == stored, f"matched {matched} keys, expected {stored}; is the machine overloaded?")
    return elapsed * 1e3
