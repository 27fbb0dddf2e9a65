"""The parameters of a simulation, and the named cases."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TypeAlias

NO_CACHE = "none"
HOST = "host"
AKV = "akv"
ALWAYS_LOAD = "always"
LIMIT = "limit"
SYSTEMS = {
    NO_CACHE: "no cache",
    HOST: "host offloading",
    AKV: "akv",
    ALWAYS_LOAD: "always_load",
    LIMIT: "limit",
}
"""The titles of the systems. The limit is `always_load` on one card with the bandwidth of all."""

REQUESTS = "requests/s"
REQUESTS_PER_GPU = "requests/min per GPU"
TTFT_P50 = "TTFT p50, s"
TTFT_P99 = "TTFT p99, s"
PER_TOKEN = "ms per token"  # noqa: S105 - no password
LATENCY = "mean latency, s"
COMPUTED = "computed, %"
DECLINED = "declined loads"
HIT_TTFT = "hits' TTFT, s"
MISS_TTFT = "misses' TTFT, s"

Figures: TypeAlias = dict[str, float]
"""The results of one simulation, by quantity."""


@dataclass(frozen=True)
class Setup:
    """One simulation. Sizes and rates are the real ones. A scenario ignores the fields that it does not need.

    Attributes:
        scenario: A function in `scenarios.py`.
        system: A key of `SYSTEMS`.
        gbps: Each card's bandwidth in each direction, in GB/s.
        pool_gib: Each engine's host memory, or 0 for the connector's default.
        path: "pool" or "staged".
        speed: The GPUs' rate of prefill, relative to the model's.
        flat_cost: Every token costs the same, as on the emulated GPUs that run in real time.
        block_tokens: The size of vLLM's blocks, or 0 for the model's.
        options: More options of the connector.
        skip_seconds: The most decoding that is skipped at once while a request waits. See `SimulatedEngine`.
        routing: "sticky" keeps a session on its engine. Otherwise it is "round-robin".
        users: The agents' sessions, or the users that decode beside the hits.
        trace: An agentic trace, or None for generated conversations.
        seconds: The time for which requests arrive.
        per_second: The rate of new prompts.
        hits: The number of stored prompts.
        tokens: The length of each stored prompt.
        miss_tokens: The length of each new prompt.
        reply_tokens: The length of the new prompts' replies.
        later_gbps: The bandwidth after a card has slowed down.
        placement: The cards of the stored prompts, from 1. By default they are random.
    """

    scenario: str
    system: str = AKV
    model: str = "dense"
    seed: int = 1
    engines: int = 1
    cards: int = 4
    gbps: float = 7.0
    pool_gib: float = 0.0
    path: str = "pool"
    speed: float = 1.0
    flat_cost: bool = False
    block_tokens: int = 0
    options: Mapping[str, object] = field(default_factory=dict)
    skip_seconds: float = 0.0
    routing: str = "sticky"
    users: int = 0
    trace: Path | None = None
    seconds: float = 60.0
    per_second: float = 2.0
    hits: int = 1
    tokens: int = 100_000
    miss_tokens: int = 2000
    reply_tokens: int = 100
    later_gbps: float = 0.3
    placement: tuple[int, ...] = ()


_AGENTS = Setup("agents", engines=4, cards=8, users=192, seconds=200, skip_seconds=0.1)
# Engines with sticky sessions share only the cards, so half of the cluster shows the same in half the time.
_STICKY = replace(_AGENTS, engines=2, cards=4, users=96)
_ROUND_ROBIN = replace(_AGENTS, routing="round-robin", users=128)

AGENT_CASES = {
    "dense-sticky": _STICKY,
    "dense-round-robin": _ROUND_ROBIN,
    "mla-sticky": replace(_STICKY, model="mla"),
    "mla-round-robin": replace(_ROUND_ROBIN, model="mla"),
    "hybrid-sticky": replace(_STICKY, model="hybrid"),
    "hybrid-round-robin": replace(_ROUND_ROBIN, model="hybrid"),
    "small-pool": replace(_AGENTS, pool_gib=160),
    "slow-cards": replace(_ROUND_ROBIN, pool_gib=160, users=24, cards=2, gbps=1.0, block_tokens=256),
}

# A pool of the default size takes longer to allocate than these take to run.
_ONE_ENGINE = Setup("", pool_gib=160, block_tokens=256)
_COLD = replace(_ONE_ENGINE, scenario="cold", cards=1)
_MIXED = replace(_ONE_ENGINE, scenario="mixed", seconds=90, hits=4, tokens=120_000)
_DECODING = replace(_ONE_ENGINE, scenario="decoding", users=8, hits=5)
_MISSES = replace(_ONE_ENGINE, scenario="misses")

ENGINE_CASES = {
    "cold": replace(_COLD, gbps=5),
    "cold-staged": replace(_COLD, gbps=5, path="staged"),
    "cold-short": replace(_COLD, gbps=2, tokens=12_000),
    "cold-fast-gpu": replace(_COLD, gbps=3, speed=4),
    "cold-slow-gpu": replace(_COLD, gbps=3, speed=0.25),
    "cold-slow-gpu-staged": replace(_COLD, gbps=3, speed=0.25, path="staged"),
    "mixed": _MIXED,
    "mixed-short-replies": replace(_MIXED, reply_tokens=1),
    "mixed-long-prompts": replace(_MIXED, hits=8, tokens=80_000, miss_tokens=100_000, per_second=0.1),
    "decoding": _DECODING,
    "decoding-4-gbps": replace(_DECODING, gbps=4),
    "decoding-slow-card": replace(_DECODING, gbps=0.7, cards=1, hits=1),
    "slowdown": replace(_ONE_ENGINE, scenario="slowdown", cards=1),
    "slowdown-staged": replace(_ONE_ENGINE, scenario="slowdown", cards=1, path="staged"),
    "misses-short": replace(_MISSES, per_second=5, miss_tokens=500, seconds=20),
    "misses-long": replace(_MISSES, per_second=3, miss_tokens=4000, seconds=30),
}
