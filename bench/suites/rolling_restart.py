"""The prefill that a rolling restart costs, with and without `clustercli drain_host`.

Times refer to the trace's timestamps. The replay runs as fast as it can, and pauses while the cluster
changes.
Blocks are small, so the result assumes links that keep up with the drain's copies.
"""

from __future__ import annotations

import subprocess
import time
from collections import deque
from collections.abc import Sequence
from functools import cache
from typing import NamedTuple

from akvcli.local import LocalCluster
from akvcli.replay.replayer import Prompt, Replayer, unlimited_cache_hits
from akvcli.replay.synthetic_agents import generate_agents
from akvcli.replay.trace import BLOCK_TOKENS, block_key
from akvcli.replay.workload import DEFAULT_CONCURRENCY, Workload, read_workload
from bench.options import Options
from bench.results import Result, require
from controlplane.base.programs import python_module

_HOSTS = 3
_BLOCK_BYTES = 256
_DRAIN_SECONDS = 120
_DOWN_SECONDS = 60
# Enough for the host to notice that its card has stopped.
_REAL_DOWN_SECONDS = 5
# Each period begins with a rolling restart, except the first, which fills the cache.
_PERIOD_SECONDS = 1200
_TARGET_RATIO = 1 / 3
# A busy machine must not cause misses.
_SETTINGS = {"lookup_timeout_ms": 30_000, "io_timeout_ms": 60_000}
_UNIT = "extra prefill, in seconds of normal prefill"


class _Arrival(NamedTuple):
    time: float
    keys: Prompt
    possible_hits: int


def run(options: Options, result: Result) -> None:
    """Extra prefill of restarting three cards in turn. Fails unless the drain saves two thirds of it."""
    arrivals = _load_arrivals(options)
    measured = [arrival for arrival in arrivals if arrival.time >= _PERIOD_SECONDS]
    new_blocks = sum(len(arrival.keys) - arrival.possible_hits for arrival in measured)
    normal_rate = new_blocks / (options.repeats * _PERIOD_SECONDS)
    result.conditions = {
        "trace": options.trace.name if options.trace else "generated agents",
        "requests": len(measured),
        "block_bytes": _BLOCK_BYTES,
        "normal_prefill_tokens_per_second": round(normal_rate * BLOCK_TOKENS),
    }
    means = {}
    for name, drain in (("no drain", False), ("drain_host", True)):
        cluster = LocalCluster(cards=_HOSTS, hosts=_HOSTS, persistent=True, settings=_SETTINGS)
        with cluster, cluster.gateway.connect(strict=True, timeout=60.0) as client:
            replay = _Replay(cluster, Replayer(client, _BLOCK_BYTES), arrivals)
            require(replay.advance(_PERIOD_SECONDS) == 0, "blocks missed without a restart")
            costs = []
            for number in range(1, options.repeats + 1):
                costs.append(replay.rolling_restart(drain=drain) / normal_rate)
                result.add(f"restart {number}", name, _UNIT, costs[-1])
                print(f"{name}, restart {number} of {options.repeats}: {costs[-1]:.0f} s", flush=True)
            result.add(
                "mean", name, "tokens copied", client.stats()["drained_blocks"] * BLOCK_TOKENS / len(costs)
            )
        means[name] = sum(costs) / len(costs)
        result.add("mean", name, _UNIT, means[name])
    require(
        options.quick or means["drain_host"] <= _TARGET_RATIO * means["no drain"],
        f"a drained restart cost {means['drain_host']:.0f} s, more than a third of {means['no drain']:.0f} s",
    )


def _load_arrivals(options: Options) -> list[_Arrival]:
    if options.trace:
        workload = read_workload(options.trace)
    else:
        workload = Workload.from_conversations(generate_agents(), DEFAULT_CONCURRENCY)
    end = (options.repeats + 1) * _PERIOD_SECONDS
    require(workload.seconds >= end, f"the trace is shorter than {end} s; lower --repeats")
    requests = [request for request in workload.requests if request.arrival < end]
    # A block id identifies its whole prefix, so keeping every `step`th id merges an agentic trace's short
    # blocks into blocks of `BLOCK_TOKENS`.
    step = BLOCK_TOKENS // workload.block_tokens
    shared_key = cache(block_key)
    prompts = [list(map(shared_key, request.block_ids[step - 1 :: step])) for request in requests]
    rows = zip(requests, prompts, unlimited_cache_hits(prompts), strict=True)
    return [_Arrival(request.arrival, keys, hits) for request, keys, hits in rows if keys]


def _drain(endpoint: str) -> bool:
    command = python_module("clustercli", "--host", endpoint, "drain_host", "--seconds", "0")
    return subprocess.call(command, stdout=subprocess.DEVNULL) == 0


class _Replay:
    """Replays the trace on a cluster.

    Each step returns the number of missed blocks that an undisturbed cache would have hit.
    """

    def __init__(self, cluster: LocalCluster, replayer: Replayer, arrivals: Sequence[_Arrival]) -> None:
        self._cluster = cluster
        self._replayer = replayer
        self._arrivals = deque(arrivals)
        self._now = 0.0

    def advance(self, seconds: float) -> int:
        self._now += seconds
        lost = 0
        while self._arrivals and self._arrivals[0].time < self._now:
            arrival = self._arrivals.popleft()
            lost += arrival.possible_hits - self._replayer.serve(arrival.keys).hit_blocks
        require(not self._replayer.totals.wrong_blocks, "the gateway returned wrong blocks")
        client = self._replayer.client
        self._cluster.wait_until(lambda: not client.stats()["prefix_copies_pending"], "the copies")
        return lost

    def rolling_restart(self, *, drain: bool) -> int:
        """Replay one period. The hosts stop at the same times with and without the drain."""
        lost = sum(self._restart(index, drain=drain) for index in range(_HOSTS))
        return lost + self.advance(_PERIOD_SECONDS - _HOSTS * (_DRAIN_SECONDS + _DOWN_SECONDS))

    def _restart(self, index: int, *, drain: bool) -> int:
        cluster = self._cluster
        host = cluster.hosts[index]
        card = cluster.cards[index]
        if drain:
            cluster.wait_until(lambda: _drain(host.endpoint), "clustercli drain_host to succeed")
            cluster.wait_until(lambda: cluster.gateway.status().draining_serials, "the drain to begin")
        lost = self.advance(_DRAIN_SECONDS)
        card.stop()
        time.sleep(_REAL_DOWN_SECONDS)
        cluster.wait_active()
        lost += self.advance(_DOWN_SECONDS)
        card.start()
        cluster.wait_until(lambda: host.card_health().get(card.serial) == 0, f"{card.serial} to return")
        cluster.wait_until(lambda: not cluster.gateway.status().draining_serials, "the drain to end")
        cluster.wait_active()
        return lost
