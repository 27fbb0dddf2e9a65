"""Turns the curve into capacities, bandwidths and drive writes, and states what they assume."""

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

# A value's envelope and a software card's charge per key.
VALUE_OVERHEAD_BYTES = 64 + 128
# Cards evict independently. With room for fewer conversations each, they fall measurably short of one LRU.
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


class Limit(StrEnum):
    """A reason to need capacity."""

    SPACE = "space"
    ENDURANCE = "endurance"
    BANDWIDTH = "bandwidth"


@dataclass(frozen=True)
class Deployment:
    """The user's figures. The defaults describe what `akv serve` builds on one server.

    Attributes:
        request_rate: Requests per second of all engines together, or None for that of the workload.
        prefill_rate: Tokens per second that one engine prefills.
        prompt_tokens: The length of the prompt whose restore is timed, or None for the workload's mean.
        cards: The least number of cards, or None for as few as the drives form.
        drives_per_card: None means as few as the capacity needs, up to `DEFAULT_DRIVES_PER_CARD`.
        engines: Their number, or None for just enough to prefill what no cache holds.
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
        """Return the number of cards that have this capacity, and links for this traffic in one direction."""
        card_bytes = (self.drives_per_card or DEFAULT_DRIVES_PER_CARD) * self.drive.size_bytes
        for_links = bytes_per_s / (EFFICIENCY * self.host.network_bytes_per_s)
        return max(self.cards or 1, math.ceil(capacity_bytes / card_bytes), math.ceil(for_links))

    def drives_for(self, capacity_bytes: int, cards: int) -> int:
        """Return the number of drives in all of these cards."""
        return max(cards * (self.drives_per_card or 1), math.ceil(capacity_bytes / self.drive.size_bytes))


@dataclass(frozen=True)
class Point:
    """The prediction for one capacity. Rates are means over the workload.

    Attributes:
        capacity_bytes: The size of all cards together, including their garbage.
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
        """True if the cards, which evict independently, fall short of the predicted hits."""
        return self.cards > 1 and self.conversations_per_card < MIN_CONVERSATIONS_PER_CARD


@dataclass(frozen=True)
class CpuTier:
    """The prediction for vLLM's CPU tier in each engine, in front of the cards.

    Attributes:
        cards: The number that the user gave, or else the suggested number.
        size_gib: The value of `--kv-offloading-size`.
        demand_bytes_per_s: The mean rate at which the workload restores.
        supply_bytes_per_s: The rate at which the drives and links of those cards can be read.
        hit_share: The share of the hit tokens that the tier serves.
        pays: The demand exceeds the supply, and the tier serves some of it.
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
        needed_bytes: The capacity that each limit requires at the traffic of the suggested one. That of
            bandwidth is 0 if the least number of drives carries the traffic.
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


def build_report(
    footprint: Footprint,
    workload: Workload,
    deployment: Deployment,
    progress: Callable[[Sequence[Request]], Iterable[Request]] = iter,
) -> Report:
    """Size the cache. `progress` wraps the requests of the pass that computes the curve.

    Raises:
        ValueError: The workload has no duration or no reuse.
    """
    layout = footprint.layout
    requests = workload.requests
    if not workload.seconds:
        raise ValueError("all requests of the trace arrive at once; rates need their real arrival times")
    [unlimited] = compute_curve(requests, workload.block_tokens, layout, [UNLIMITED])
    if not unlimited.hit_tokens:
        raise ValueError(f"no cache would help: no prompt reuses a chunk of {layout.block_tokens} tokens")

    # Another rate means more or fewer users of the same kind, so that sizes and traffic grow in proportion.
    request_rate = deployment.request_rate or len(requests) / workload.seconds
    scale = request_rate * workload.seconds / len(requests)
    stored_bytes = (layout.chunk_bytes + VALUE_OVERHEAD_BYTES / max(1, layout.full_chunks)) * scale
    tokens = sum(request.tokens for request in requests)
    # Long conversations hold most of the tokens, so the mean is weighted by length.
    typical_tokens = sum(request.tokens**2 for request in requests) / tokens
    conversation_bytes = typical_tokens * layout.bytes_per_token + layout.checkpoint_bytes

    def point(capacity: int, totals: Totals) -> Point:
        write_rate = totals.written_chunks * stored_bytes / workload.seconds
        read_rate = totals.read_chunks * layout.read_chunk_bytes * scale / workload.seconds
        cards = deployment.cards_for(capacity, max(read_rate, write_rate))
        return Point(
            capacity,
            prefill_saved=totals.hit_tokens / tokens,
            read_bytes_per_s=read_rate,
            write_bytes_per_s=write_rate,
            drive_writes_per_day=daily_writes(write_rate) / capacity,
            cards=cards,
            conversations_per_card=capacity * LIVE_SHARE / cards / conversation_bytes,
        )

    holds_everything = unlimited.written_chunks * stored_bytes / LIVE_SHARE
    capacities = _capacities(2 * conversation_bytes * scale, holds_everything)
    chunks = [int(capacity * LIVE_SHARE / stored_bytes) for capacity in capacities]
    computed_per_s = (tokens - unlimited.hit_tokens) * scale / workload.seconds
    engines = deployment.engines or max(1, math.ceil(computed_per_s / deployment.prefill_rate))
    tier_gib = max(1, int(_CPU_TIER_SHARE * deployment.memory_per_gpu * deployment.host.gpus) >> 30)
    tier_chunks = int(engines * (tier_gib << 30) / layout.chunk_bytes / scale)
    *totals, in_tier = compute_curve(
        progress(requests), workload.block_tokens, layout, [*chunks, tier_chunks]
    )
    curve = list(map(point, capacities, totals))
    # The last point evicts nothing, so more capacity leaves its traffic as it is.
    for_traffic = max(_traffic_needs(curve[-1], deployment).values())
    if for_traffic > capacities[-1]:
        curve.append(point(_round_up(for_traffic), totals[-1]))

    best = unlimited.hit_tokens / tokens
    spacious = [p for p in curve if p.prefill_saved >= SUGGESTED_SHARE * best]
    suggested, decided_by = _suggest(spacious, deployment)

    loaded_bytes_per_token = unlimited.read_chunks * layout.read_chunk_bytes / unlimited.hit_tokens
    drives = deployment.drives_for(suggested.capacity_bytes, suggested.cards)
    restore = predict_restore(
        layout,
        deployment.prompt_tokens or round(tokens / len(requests)),
        prefill_rate=deployment.prefill_rate,
        drives=drives // suggested.cards,
        drive_rate=deployment.drive.read_bytes_per_s,
        host=deployment.host,
    )
    # Both are LRU caches of the same requests, so the cards serve the hits that the tier lacks.
    tier_share = min(1, in_tier.hit_tokens / tokens / suggested.prefill_saved)
    tier_cards = deployment.cards or suggested.cards
    return Report(
        layout,
        layout.bytes_per_token,
        layout.checkpoint_bytes,
        len(requests),
        request_rate,
        mean_prompt_tokens=tokens / len(requests),
        unlimited_prefill_saved=best,
        break_even_bytes_per_s=deployment.prefill_rate * loaded_bytes_per_token,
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
            *_assumptions(workload, deployment, scale),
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
    """Return the capacities in bytes that a point's traffic requires."""
    drive = deployment.drive
    count = drive.count_to_carry(point.read_bytes_per_s, point.write_bytes_per_s)
    return {
        Limit.ENDURANCE: drive.capacity_to_endure(point.write_bytes_per_s),
        Limit.BANDWIDTH: count * drive.size_bytes if count > deployment.least_drives else 0,
    }


def _suggest(spacious: Sequence[Point], deployment: Deployment) -> tuple[Point, Limit]:
    """Return the first point that suits its own traffic, and the limit that ruled out the one before."""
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
    """Return round sizes that cover a span: two per doubling, or one if that gives too many."""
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
