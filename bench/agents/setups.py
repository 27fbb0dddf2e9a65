"""The parameters of a simulation, and the named cases."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TypeAlias

NO_CACHE = "none"
CPU_TIER = "cpu"
FILESYSTEM_TIER = "fs"
SHARED_FILESYSTEM = "shared-fs"
DISK_BACKEND = "disk"
DIRECT_FILES = "direct"
AKV = "akv"
ALWAYS_LOAD = "always"
IDEAL = "ideal"
SYSTEMS = {
    NO_CACHE: "no cache",
    CPU_TIER: "CPU tier",
    FILESYSTEM_TIER: "CPU + filesystem tiers",
    SHARED_FILESYSTEM: "CPU tier + shared file system",
    DISK_BACKEND: "disk backend",
    DIRECT_FILES: "GPU-direct files",
    AKV: "akv",
    ALWAYS_LOAD: "always_load",
    IDEAL: "ideal cache",
}
"""The systems' titles. `ALWAYS_LOAD` is `AKV` with the option `always_load`."""

DISK_CACHES = (DISK_BACKEND, DIRECT_FILES)
"""vLLM's disk caches without a CPU tier."""
RIVALS = (CPU_TIER, FILESYSTEM_TIER, SHARED_FILESYSTEM, *DISK_CACHES)
AKV_SYSTEMS = (AKV, ALWAYS_LOAD)

STICKY = "sticky"
ROUND_ROBIN = "round-robin"
LLM_D = "llm-d"
ROUTINGS = (STICKY, ROUND_ROBIN, LLM_D)

REQUESTS = "requests/s"
TTFT_P50 = "TTFT p50, s"
TTFT_P99 = "TTFT p99, s"
PER_TOKEN = "ms per token"  # noqa: S105 - no password
LATENCY = "mean latency, s"
COMPUTED = "computed, %"
DECLINED = "declined loads"
NETWORK = "received per server, Gbit/s"
READ = "read from drives per server, GB/s"
WRITTEN = "written per server, GB/s"
GPU_WAIT = "GPUs waiting for the scheduler, % of the time"
HIT_TTFT = "hits' TTFT, s"
MISS_TTFT = "misses' TTFT, s"

Figures: TypeAlias = dict[str, float]
"""The results of one simulation, by quantity."""


@dataclass(frozen=True)
class Setup:
    """One simulation. Sizes and rates are the real ones. A scenario ignores the fields that it does not need.

    Attributes:
        scenario: A function in `scenarios.py`.
        tier_gib: Each server's host memory for vLLM's CPU tier, or for akv's memory tier, which 0 turns off.
        system: A key of `SYSTEMS`.
        engines: The number of servers, each with one engine. The `cards` are divided among the servers.
        drives_per_card: vLLM's disk caches get the drives of all cards, divided evenly among the engines.
        gbps: Each drive's bandwidth in each direction, in GB/s.
        card_gib: The capacity of each card. vLLM's disk caches are not limited by it.
        link_gbits: Each server's network bandwidth in each direction, in Gbit/s.
        cores: The most cores that each server's gateway and cards use together.
        file_gbps: The bandwidth of one thread of vLLM's disk caches. The filesystem tier runs each load or
            store on a single thread.
        charge_cpu: Add the scheduler's real CPU time to virtual time. The results then depend on the machine.
        speed: The GPUs' rate of prefill, relative to the model's.
        flat_cost: Every token costs the same, whatever its position.
        block_tokens: The size of vLLM's blocks, or 0 for the model's.
        options: More options of the connector.
        skip_seconds: The most decoding that is skipped at once while a request waits. See `SimulatedEngine`.
        routing: One of `ROUTINGS`.
        users: The number of agent sessions, or of users that decode while the hits arrive.
        trace: An agentic trace, or None for generated conversations.
        seconds: The time for which requests arrive.
        per_second: The rate of new prompts.
        hits: The number of stored prompts.
        tokens: The length of each stored prompt.
        miss_tokens: The length of each new prompt.
        reply_tokens: The length of the new prompts' replies.
        later_gbps: The bandwidth after a card has slowed down.
        placement: The card id of each stored prompt. Ids start at 1. By default, the cards are random.
    """

    scenario: str
    tier_gib: float = 0
    system: str = AKV
    model: str = "dense"
    seed: int = 1
    engines: int = 1
    cards: int = 4
    drives_per_card: int = 1
    gbps: float = 7.0
    card_gib: float = math.inf
    link_gbits: float = 100.0
    cores: float = 32.0
    file_gbps: float = 10.0
    charge_cpu: bool = False
    speed: float = 1.0
    flat_cost: bool = False
    block_tokens: int = 0
    options: Mapping[str, object] = field(default_factory=dict)
    skip_seconds: float = 0.0
    routing: str = STICKY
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

    @property
    def drives(self) -> int:
        return self.cards * self.drives_per_card

    def simplified(self) -> Setup:
        """Return an equivalent setup, so that setups with the same figures are simulated only once."""
        setup = self
        if self.system in (NO_CACHE, CPU_TIER, IDEAL):
            setup = replace(setup, drives_per_card=Setup.drives_per_card, gbps=Setup.gbps)
        if self.system in (NO_CACHE, IDEAL, *DISK_CACHES):
            setup = replace(setup, tier_gib=0)
        if self.system not in AKV_SYSTEMS:
            setup = replace(setup, card_gib=Setup.card_gib)
        return setup


# A tier of 1 TiB is half of the memory of a server with 256 GiB per GPU.
_RENTED = Setup("agents", tier_gib=1024, cards=1, users=48, seconds=1000, skip_seconds=0.1)
_ONE_GPU = replace(_RENTED, tier_gib=128, gbps=2, cores=8)
# Each server multiplies the CPU time of a simulation, so these runs are shorter.
_SERVERS = replace(_RENTED, seconds=200, engines=4, cards=4)
_SMALL_POOLS = replace(_SERVERS, tier_gib=160)

AGENT_CASES = {
    "one-server": replace(_RENTED, drives_per_card=8),
    "70b-1d": replace(_RENTED, gbps=5),
    "70b-512": replace(_RENTED, tier_gib=512),
    "70b-256": replace(_RENTED, tier_gib=256),
    "70b-net": replace(_RENTED, gbps=0.5),
    "70b-boot": replace(_RENTED, gbps=0.15, card_gib=64),
    "8b": replace(_ONE_GPU, model="dense-8b", users=20),
    "32b": replace(_ONE_GPU, model="dense-32b", users=10, seconds=1200),
    "hybrid": replace(_RENTED, model="hybrid", tier_gib=512, gbps=3, users=128),
    "llm-d": replace(_SERVERS, engines=3, cards=3, drives_per_card=2, users=144, routing=LLM_D),
    "round-robin": replace(_SERVERS, drives_per_card=6, users=128, routing=ROUND_ROBIN),
    "small-pool": replace(_SMALL_POOLS, drives_per_card=2, users=192),
    "slow-cards": replace(_SMALL_POOLS, gbps=0.5, users=24, routing=ROUND_ROBIN, block_tokens=256),
}

_SHORT = replace(_RENTED, seconds=200)

# The benchmark omits these cases to save CPU time. Only `python -m bench.agents` runs them.
FURTHER_CASES = {
    "mla": replace(_SHORT, model="mla", drives_per_card=4),
    "small-blocks": replace(_SHORT, model="dense-small-blocks", drives_per_card=8, charge_cpu=True),
}

_ONE_ENGINE = Setup("", block_tokens=256)
_COLD = replace(_ONE_ENGINE, scenario="cold", cards=1)
_MIXED = replace(_ONE_ENGINE, scenario="mixed", seconds=90, hits=4, tokens=120_000)
_DECODING = replace(_ONE_ENGINE, scenario="decoding", users=8, hits=5)
_MISSES = replace(_ONE_ENGINE, scenario="misses")

ENGINE_CASES = {
    "cold": replace(_COLD, gbps=5),
    "cold-short": replace(_COLD, gbps=2, tokens=12_000),
    "cold-fast-gpu": replace(_COLD, gbps=3, speed=4),
    "cold-slow-gpu": replace(_COLD, gbps=3, speed=0.25),
    "mixed": _MIXED,
    "mixed-short-replies": replace(_MIXED, reply_tokens=1),
    "mixed-long-prompts": replace(_MIXED, hits=8, tokens=80_000, miss_tokens=100_000, per_second=0.1),
    "decoding": _DECODING,
    "decoding-4-gbps": replace(_DECODING, gbps=4),
    "decoding-slow-card": replace(_DECODING, gbps=0.7, cards=1, hits=1),
    "slowdown": replace(_ONE_ENGINE, scenario="slowdown", cards=1),
    "misses-short": replace(_MISSES, per_second=5, miss_tokens=500, seconds=20),
    "misses-long": replace(_MISSES, per_second=3, miss_tokens=4000, seconds=30),
}
