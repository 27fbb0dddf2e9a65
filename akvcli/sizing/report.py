"""Derives capacities, bandwidths and drive writes from the hit curve, and lists the assumptions."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from akvcli.replay.workload import Request, Workload
from akvcli.sizing.curve import UNLIMITED, Totals, compute_curve
from akvcli.sizing.drives import LIVE_SHARE, WRITE_AMPLIFICATION, Drive, daily_writes
from akvcli.sizing.footprint import Footprint
from akvcli.sizing.layout import Layout
from akvcli.sizing.restore import (
    EFFICIENCY,
    GPU_COPY_RATE,
    MIN_SPEEDUP,
    EngineHost,
    Restore,
    Stage,
    predict_restore,
)
from controlplane.base.nvme import DEFAULT_DRIVES_PER_CARD, MAX_CARD_LIMIT

# Overhead per stored value: the envelope, plus the bytes that a software card accounts for each key.
VALUE_OVERHEAD_BYTES = 64 + 128
# Cards evict independently. If each card fits fewer conversations than this, the hit ratio is measurably
# lower than with the single LRU cache that the curve assumes.
MIN_CONVERSATIONS_PER_CARD = 10
# A cache has enough space if it gets this share of an unlimited cache's hits.
SUGGESTED_SHARE = 0.99
_MAX_POINTS = 26
# The share of an engine's host memory that is suggested for vLLM's CPU tier.
_CPU_TIER_SHARE = 0.5
_FASTER_WITH = {
    Stage.DRIVES: "more or faster drives in each card (--drives-per-card, --drive-read-bandwidth)",
    Stage.LINKS: "more or faster links (--links, --link-speed)",
    Stage.GATEWAY: "more workers in the gateway, each with a core (--workers, --cores)",
}

# Wraps the iteration over the requests, for example to show a progress bar.
_Progress = Callable[[Sequence[Request]], Iterable[Request]]


class Limit(StrEnum):
    """A constraint that sets a minimum capacity."""

    SPACE = "space"
    ENDURANCE = "endurance"
    BANDWIDTH = "bandwidth"


@dataclass(frozen=True)
class Deployment:
    """The user's load and hardware. The defaults describe `akv serve` on one server.

    Attributes:
        request_rate: Requests per second of all engines together, or None for the workload's own rate.
        prefill_rate: Tokens per second that one engine prefills.
        prompt_tokens: The length of the prompt whose restore is timed, or None for the workload's mean.
        cards: The minimum number of cards, or None for as few as possible.
        drives_per_card: None means as few as the capacity needs, up to `DEFAULT_DRIVES_PER_CARD`.
        engines: The number of engines, or None for just enough to prefill the misses of an unlimited cache.
        memory_per_gpu: The bytes of host memory for each GPU.
    """

    request_rate: float | None = None
    prefill_rate: float = 10_000
    prompt_tokens: int | None = None
    cards: int | None = None
    drives_per_card: int | None = None
    drive: Drive = field(default_factory=Drive)
    host: EngineHost = field(default_factory=EngineHost)
    engines: int | None = None
    memory_per_gpu: int = 256 << 30  # As in a server with eight GPUs and 2 TiB.

    @property
    def least_drives(self) -> int:
        return (self.cards or 1) * (self.drives_per_card or 1)

    def cards_for(self, capacity_bytes: int, bytes_per_s: float) -> int:
        """Return the number of cards needed for this capacity and this one-way network throughput."""
        card_bytes = (self.drives_per_card or DEFAULT_DRIVES_PER_CARD) * self.drive.size_bytes
        for_links = bytes_per_s / (EFFICIENCY * self.host.network_bytes_per_s)
        return max(self.cards or 1, math.ceil(capacity_bytes / card_bytes), math.ceil(for_links))

    def drives_for(self, capacity_bytes: int, cards: int) -> int:
        """Return the total number of drives that `cards` cards need for this capacity."""
        return max(cards * (self.drives_per_card or 1), math.ceil(capacity_bytes / self.drive.size_bytes))


@dataclass(frozen=True)
class Point:
    """The prediction for one cache capacity: a point on the hit curve. Rates are means over the workload.

    Attributes:
        capacity_bytes: The size of all cards together, including space that awaits garbage collection.
        prefill_saved: The share of prompt tokens that are loaded instead of computed.
        drive_writes_per_day: Includes write amplification, which `write_bytes_per_s` does not.
        cards: The number of cards that hold the capacity and whose links carry the traffic.
        conversations_per_card: The number of conversations of typical length that fit on one card.
    """

    capacity_bytes: int
    prefill_saved: float
    read_bytes_per_s: float
    write_bytes_per_s: float
    drive_writes_per_day: float
    cards: int
    conversations_per_card: float

    @property
    def has_few_conversations(self) -> bool:
        """True if the cards are so small that independent eviction yields fewer hits than predicted."""
        return self.cards > 1 and self.conversations_per_card < MIN_CONVERSATIONS_PER_CARD


@dataclass(frozen=True)
class CpuTier:
    """The prediction for vLLM's CPU tier in each engine, in front of the cards.

    Attributes:
        cards: The number of cards that the user specified, or else the suggested number.
        size_gib: The value of `--kv-offloading-size`.
        demand_bytes_per_s: The mean rate at which the workload restores.
        supply_bytes_per_s: The total read throughput that the cards' drives and links allow.
        hit_share: The share of the hit tokens that the tier serves.
        pays: True if the demand exceeds the supply, and the tier serves some hits.
    """

    cards: int
    size_gib: int
    demand_bytes_per_s: float
    supply_bytes_per_s: float
    hit_share: float
    pays: bool


@dataclass(frozen=True)
class Report:
    """The result of `akv size`.

    Attributes:
        checkpoint_bytes: The size of the windows or states from which a prompt resumes.
        break_even_bytes_per_s: The bandwidth at which an engine loads a hit as fast as it would compute it.
        suggested_bytes: The smallest capacity on the curve that meets all of `needed_bytes`.
        decided_by: The limit that rules out the next smaller capacity.
        needed_bytes: The capacity that each limit requires, given the traffic at the suggested capacity. The
            bandwidth entry is 0 if the minimum number of drives is fast enough.
        restore: One restore from the smallest of the suggested cards.
        engines: The number of engines, each with its own `cpu_tier`.
    """

    layout: Layout
    bytes_per_token: float
    checkpoint_bytes: int
    requests: int
    requests_per_s: float
    mean_prompt_tokens: float
    unlimited_prefill_saved: float
    break_even_bytes_per_s: float
    suggested_bytes: int
    suggested_drives: int
    suggested_cards: int
    decided_by: Limit
    needed_bytes: dict[Limit, int]
    restore: Restore
    curve: list[Point]
    engines: int
    cpu_tier: CpuTier
    assumptions: list[str]
    warnings: list[str]


class _ScaledWorkload:
    """A workload at the deployment's request rate. Converts simulated chunk counts to bytes and rates.

    A different request rate means more or fewer users of the same kind, so sizes and traffic are multiplied
    by `scale`. `unlimited` has the unscaled totals of a cache that never evicts.
    """

    def __init__(self, workload: Workload, layout: Layout, deployment: Deployment) -> None:
        requests = workload.requests
        if not workload.seconds:
            raise ValueError("all requests of the trace arrive at once; rates need their real arrival times")
        [self.unlimited] = compute_curve(requests, workload.block_tokens, layout, [UNLIMITED])
        if not self.unlimited.hit_tokens:
            raise ValueError(f"no cache would help: no prompt reuses a chunk of {layout.block_tokens} tokens")

        self._workload = workload
        self._layout = layout
        self._deployment = deployment
        self.request_rate = deployment.request_rate or len(requests) / workload.seconds
        self.scale = self.request_rate * workload.seconds / len(requests)
        self.tokens = sum(request.tokens for request in requests)
        self.mean_prompt_tokens = self.tokens / len(requests)
        overhead = VALUE_OVERHEAD_BYTES / max(1, layout.full_chunks)
        self._stored_chunk_bytes = (layout.chunk_bytes + overhead) * self.scale
        # Long conversations contain most of the tokens, so the mean is weighted by length.
        typical_tokens = sum(request.tokens**2 for request in requests) / self.tokens
        self._conversation_bytes = typical_tokens * layout.bytes_per_token + layout.checkpoint_bytes

    @property
    def loaded_bytes_per_token(self) -> float:
        return self.unlimited.read_chunks * self._layout.read_chunk_bytes / self.unlimited.hit_tokens

    @property
    def needed_engines(self) -> int:
        """The number of engines that can just prefill the misses of an unlimited cache."""
        computed_per_s = (self.tokens - self.unlimited.hit_tokens) * self.scale / self._workload.seconds
        return max(1, math.ceil(computed_per_s / self._deployment.prefill_rate))

    def simulate(self, tier_bytes: int, progress: _Progress) -> tuple[list[Point], float]:
        """Simulate the workload at a range of capacities, and with CPU tiers of `tier_bytes` in total.

        Returns:
            The prediction for each capacity in ascending order, and the share of prompt tokens that hit in
            the CPU tiers.
        """
        holds_everything = self.unlimited.written_chunks * self._stored_chunk_bytes / LIVE_SHARE
        capacities = _capacities(2 * self._conversation_bytes * self.scale, holds_everything)
        chunks = [int(capacity * LIVE_SHARE / self._stored_chunk_bytes) for capacity in capacities]
        tier_chunks = int(tier_bytes / self._layout.chunk_bytes / self.scale)
        requests = progress(self._workload.requests)
        *totals, in_tier = compute_curve(
            requests, self._workload.block_tokens, self._layout, [*chunks, tier_chunks]
        )
        curve = list(map(self._point, capacities, totals))
        # If endurance or bandwidth needs more capacity than was simulated, extend the curve. The largest
        # simulated cache evicts nothing, so its totals also apply to any larger capacity.
        for_traffic = max(_traffic_needs(curve[-1], self._deployment).values())
        if for_traffic > capacities[-1]:
            curve.append(self._point(_round_up(for_traffic), totals[-1]))
        return curve, in_tier.hit_tokens / self.tokens

    def predict_restore(self, drives: int) -> Restore:
        """Predict one restore from a card with this number of drives."""
        return predict_restore(
            self._layout,
            self._deployment.prompt_tokens or round(self.mean_prompt_tokens),
            prefill_rate=self._deployment.prefill_rate,
            drives=drives,
            drive_rate=self._deployment.drive.read_bytes_per_s,
            host=self._deployment.host,
        )

    def _point(self, capacity: int, totals: Totals) -> Point:
        write_rate = totals.written_chunks * self._stored_chunk_bytes / self._workload.seconds
        read_rate = totals.read_chunks * self._layout.read_chunk_bytes * self.scale / self._workload.seconds
        cards = self._deployment.cards_for(capacity, max(read_rate, write_rate))
        return Point(
            capacity,
            prefill_saved=totals.hit_tokens / self.tokens,
            read_bytes_per_s=read_rate,
            write_bytes_per_s=write_rate,
            drive_writes_per_day=daily_writes(write_rate) / capacity,
            cards=cards,
            conversations_per_card=capacity * LIVE_SHARE / cards / self._conversation_bytes,
        )


def build_report(
    footprint: Footprint, workload: Workload, deployment: Deployment, progress: _Progress = iter
) -> Report:
    """Size the cache for a model and a workload.

    Raises:
        ValueError: The workload has no duration or no reuse.
    """
    load = _ScaledWorkload(workload, footprint.layout, deployment)
    engines = deployment.engines or load.needed_engines
    tier_gib = max(1, int(_CPU_TIER_SHARE * deployment.memory_per_gpu * deployment.host.gpus) >> 30)
    curve, saved_by_tier = load.simulate(engines * (tier_gib << 30), progress)

    best = load.unlimited.hit_tokens / load.tokens
    spacious = [point for point in curve if point.prefill_saved >= SUGGESTED_SHARE * best]
    suggested, decided_by = _suggest(spacious, deployment)
    drives = deployment.drives_for(suggested.capacity_bytes, suggested.cards)
    restore = load.predict_restore(drives // suggested.cards)
    # The CPU tier and the cards are LRU caches of the same requests, so every hit of the smaller cache is
    # also a hit of the larger. The tier's share of the hits is therefore the ratio of the two savings.
    tier_share = min(1, saved_by_tier / suggested.prefill_saved)
    tier_cards = deployment.cards or suggested.cards
    return Report(
        footprint.layout,
        footprint.layout.bytes_per_token,
        footprint.layout.checkpoint_bytes,
        len(workload.requests),
        load.request_rate,
        mean_prompt_tokens=load.mean_prompt_tokens,
        unlimited_prefill_saved=best,
        break_even_bytes_per_s=deployment.prefill_rate * load.loaded_bytes_per_token,
        suggested_bytes=suggested.capacity_bytes,
        suggested_drives=drives,
        suggested_cards=suggested.cards,
        decided_by=decided_by,
        needed_bytes={Limit.SPACE: spacious[0].capacity_bytes, **_traffic_needs(suggested, deployment)},
        restore=restore,
        curve=curve,
        engines=engines,
        cpu_tier=_cpu_tier(tier_gib, tier_share, suggested.read_bytes_per_s, tier_cards, restore),
        assumptions=[
            *footprint.assumptions,
            *_assumptions(workload, deployment, load.scale),
            _cpu_tier_assumption(deployment, engines),
            *_restore_assumptions(deployment, restore),
        ],
        warnings=[
            *footprint.warnings,
            *_warnings(footprint.context, workload, curve),
            *_result_warnings(suggested, restore),
        ],
    )


def _cpu_tier(size_gib: int, hit_share: float, demand: float, cards: int, restore: Restore) -> CpuTier:
    card_rate = min(rate for stage, rate in restore.stage_bytes_per_s.items() if stage is not Stage.GATEWAY)
    supply = cards * card_rate
    return CpuTier(cards, size_gib, demand, supply, hit_share, pays=demand > supply and hit_share > 0)


def _traffic_needs(point: Point, deployment: Deployment) -> dict[Limit, int]:
    """Return the drive capacity, in bytes, that endurance and bandwidth each require at the rates in `point`.

    The bandwidth entry is 0 if the deployment's minimum number of drives is fast enough.
    """
    drive = deployment.drive
    count = drive.count_to_carry(point.read_bytes_per_s, point.write_bytes_per_s)
    return {
        Limit.ENDURANCE: drive.capacity_to_endure(point.write_bytes_per_s),
        Limit.BANDWIDTH: count * drive.size_bytes if count > deployment.least_drives else 0,
    }


def _suggest(spacious: Sequence[Point], deployment: Deployment) -> tuple[Point, Limit]:
    """Choose the smallest capacity in `spacious` that has the endurance and the bandwidth for its traffic.

    Returns:
        The prediction for that capacity, and the limit that ruled out the next smaller capacity.
    """
    decided_by = Limit.SPACE
    for point in spacious:
        needs = _traffic_needs(point, deployment)
        if point.capacity_bytes >= max(needs.values()):
            return point, decided_by
        decided_by = max(needs, key=needs.__getitem__)
    raise AssertionError("the curve ends with a point that suits its traffic")


def _round_up(size: int) -> int:
    """Round up to four significant bits, which adds at most an eighth."""
    unit = 1 << max(size.bit_length() - 4, 0)
    return -(-size // unit) * unit


def _capacities(smallest: float, largest: float) -> list[int]:
    """Return round sizes from about `smallest` to at least `largest`, in bytes.

    There are two sizes per doubling, or one size per doubling if the range is very wide.
    """
    last = max(math.ceil(math.log2(largest)), 1)
    exponents = range(min(max(math.ceil(math.log2(smallest)), 1), last), last)
    factors = (2, 3) if 2 * len(exponents) < _MAX_POINTS else (2,)
    return [factor << exponent - 1 for exponent in exponents for factor in factors] + [1 << last]


def _assumptions(workload: Workload, deployment: Deployment, scale: float) -> Iterator[str]:
    if workload.conversations:
        yield (
            f"The workload has no start times. {workload.concurrency} conversations are open at a time, "
            "pauses included (--concurrency). They share no system prompt; sharing one would save more."
        )
    if deployment.request_rate:
        yield f"There are {scale:.3g} times as many users as in the workload (--request-rate)."
    else:
        yield "The load is that of the workload. Sizes and traffic grow in proportion to --request-rate."
    yield f"One engine prefills {deployment.prefill_rate:,.0f} tokens/s (--prefill-rate); measure yours."
    yield "The cards are sized to serve every hit, as they must if conversations move between engines."
    yield "The cache is one LRU that starts empty. A reply counts as new tokens of the next prompt."
    drive = deployment.drive
    yield (
        f"A drive holds {drive.size_bytes / 1e12:g} TB (--drive-size), sustains {drive.bytes_per_s / 1e9:g} "
        f"GB/s (--drive-bandwidth) and is rated for {drive.dwpd:g} drive writes per day (--dwpd)."
    )
    yield (
        f"A full card writes {WRITE_AMPLIFICATION} bytes per byte stored, and {100 * (1 - LIVE_SHARE):.0f} % "
        "of it is garbage. Rates are means, and last all day."
    )


def _cpu_tier_assumption(deployment: Deployment, engines: int) -> str:
    chosen = "" if deployment.engines else ", just enough to prefill the misses"
    return (
        f"The number of engines is {engines:,}{chosen} (--engines), and each GPU has "
        f"{deployment.memory_per_gpu / (1 << 30):g} GiB of host memory (--memory-per-gpu). Their CPU tiers "
        "take half of it and act as one cache, which needs a router that keeps each conversation on its "
        "engine."
    )


def _restore_assumptions(deployment: Deployment, restore: Restore) -> Iterator[str]:
    host = deployment.host
    if host.links:
        gigabits = 8 * host.link_bytes_per_s / 1e9
        yield (
            f"A card and an engine's host each have links of {host.links} x {gigabits:g} Gbit/s (--links, "
            "--link-speed). For drives in the engine's host, pass --links 0."
        )
    else:
        yield (
            "The drives are in the engines' server, as with `akv serve`. For a cluster, pass its --cards, "
            "--links and --link-speed."
        )
    yield (
        f"The restore has its card to itself, and a drive reads {deployment.drive.read_bytes_per_s / 1e9:g} "
        f"GB/s (--drive-read-bandwidth). Drives and links deliver {100 * EFFICIENCY:.0f} % of their speed, "
        "and the card has the cores for that."
    )
    worker_rate = restore.stage_bytes_per_s[Stage.GATEWAY] / min(restore.workers, host.cores)
    yield (
        f"The gateway has {restore.workers} workers (--workers) on a host with {host.cores} cores (--cores), "
        f"and each moves {worker_rate / 1e9:.1f} GB/s. The blocks are then copied to the GPUs at "
        f"{host.gpus} x {GPU_COPY_RATE / 1e9:g} GB/s (--tensor-parallel-size)."
    )


def _result_warnings(suggested: Point, restore: Restore) -> Iterator[str]:
    if not restore.pays:
        yield (
            f"A restore is {restore.speedup:.2f} times as fast as prefill, which is too low to pay. Below "
            f"{MIN_SPEEDUP}, engines compute many of their hits instead, and save less than shown. It gets "
            f"faster with {_FASTER_WITH[restore.bottleneck]}."
        )
    if suggested.cards > MAX_CARD_LIMIT:
        yield (
            f"A cluster has at most {MAX_CARD_LIMIT} cards. Choose larger, faster or more durable drives or "
            "faster links, or divide the engines among several clusters."
        )


def _warnings(context: int, workload: Workload, curve: list[Point]) -> Iterator[str]:
    if any(point.has_few_conversations for point in curve):
        yield (
            f"Cards that hold fewer than {MIN_CONVERSATIONS_PER_CARD} conversations each can save less than "
            "shown, because each card (--cards) evicts on its own."
        )
    if workload.concurrency > 1 and 4 * workload.concurrency > workload.conversations:
        yield (
            f"{workload.conversations} conversations are too few to keep {workload.concurrency} open, "
            "so the curve is optimistic. Lower --concurrency and raise --request-rate."
        )
    if context and (too_long := sum(request.tokens > context for request in workload.requests)):
        yield (
            f"{too_long:,} prompts exceed the {context:,} tokens of the model's "
            "max_position_embeddings. They are counted in full."
        )
