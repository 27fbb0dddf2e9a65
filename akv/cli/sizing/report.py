"""Derives hit ratios, traffic and drive wear from the hit curve."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from akv.cli.replay.workload import Request, Workload
from akv.cli.sizing.curve import UNLIMITED, Totals, compute_curve
from akv.cli.sizing.footprint import Footprint
from akv.cli.sizing.full_card import LEAST_LIVE_SHARE, full_card
from akv.cli.sizing.layout import Layout
from controlplane.gateway.throughput import DRIVE_RATE, MEMORY_TIER_SHARE
from controlplane.model.nvme import DEFAULT_DRIVES_PER_CARD, DEFAULT_DWPD

# Overhead per stored value: the envelope, plus the bytes that a software card accounts for each key.
VALUE_OVERHEAD_BYTES = 64 + 128
# A capacity is sufficient if it gets this share of an unlimited cache's hits.
SUFFICIENT_SHARE = 0.99
_DAY_S = 86_400
_MAX_POINTS = 26

# Wraps the iteration over the requests, for example to show a progress bar.
_Progress = Callable[[Sequence[Request]], Iterable[Request]]


@dataclass(frozen=True)
class Hardware:
    """The memory and the drives of all engines together. The defaults describe a server with eight GPUs.

    Attributes:
        host_memory_bytes: The memory that is available while the engines run.
        drive_bytes_per_s: One drive's read throughput.
        dwpd: The drives' rated writes per day.
    """

    host_memory_bytes: int = 1 << 40
    drives: int = DEFAULT_DRIVES_PER_CARD
    drive_bytes: int = 3840 * 10**9
    drive_bytes_per_s: float = DRIVE_RATE
    dwpd: float = DEFAULT_DWPD

    @property
    def memory_tier_bytes(self) -> int:
        return int(self.host_memory_bytes * MEMORY_TIER_SHARE)


@dataclass(frozen=True)
class Point:
    """The prediction for one cache capacity: a point on the hit curve. Rates are means over the workload.

    Attributes:
        capacity_bytes: The size of all drives together, including space that awaits garbage collection.
        hit_ratio: The share of prompt tokens that the cache holds.
        drive_writes_per_day: Includes write amplification, which `write_bytes_per_s` does not.
    """

    capacity_bytes: int
    hit_ratio: float
    read_bytes_per_s: float
    write_bytes_per_s: float
    drive_writes_per_day: float


@dataclass(frozen=True)
class Tiered:
    """The prediction for the memory tier in front of the drives.

    Attributes:
        hit_ratio: The share of prompt tokens that memory or the drives hold.
        memory_share: The share of those hits that memory serves.
        drive_share: The share of those hits that the drives serve. Without hits, both shares are 0.
        gain_over_memory_tier: The share of the tier's misses that the drives hold.
        drive_tokens_per_s: The mean rate of the hits that the drives serve.
        needed_drive_bytes: The drives' capacity for `SUFFICIENT_SHARE` of the possible hits, or 0 if the tier
            alone gets that share.
        needed_read_bytes_per_s: The mean rate of reads from drives of that capacity.
    """

    memory_tier_bytes: int
    hit_ratio: float
    memory_share: float
    drive_share: float
    gain_over_memory_tier: float
    drive_tokens_per_s: float
    needed_drive_bytes: int
    needed_read_bytes_per_s: float


@dataclass(frozen=True)
class Report:
    """The result of `akv size`.

    Attributes:
        checkpoint_bytes: The size of the windows or states from which a prompt resumes.
        sufficient_bytes: The smallest capacity on the curve with `SUFFICIENT_SHARE` of the possible hits.
        endurance_bytes: The capacity at which the writes stay within the drives' rating.
        on_drives: The prediction for the drives of `hardware`, without the memory tier.
        host_memory_hit_ratio: The hit ratio of a cache that takes all of the host's memory, without drives.
        gain_over_host_memory: The share of that cache's misses that the drives hold.
        restore_tokens_per_s: The rate that the read throughput of all drives allows.
        hit_tokens_per_s: The mean rate at which the workload hits on the drives, without the memory tier.
    """

    bytes_per_token: float
    checkpoint_bytes: int
    requests: int
    requests_per_s: float
    mean_prompt_tokens: float
    hardware: Hardware
    curve: list[Point]
    unlimited_hit_ratio: float
    sufficient_bytes: int
    endurance_bytes: int
    on_drives: Point
    host_memory_hit_ratio: float
    gain_over_host_memory: float
    restore_tokens_per_s: float
    hit_tokens_per_s: float
    tiered: Tiered
    warnings: list[str]


class _ScaledWorkload:
    """A workload at a given request rate. Converts simulated chunk counts to bytes and rates.

    A different request rate means more or fewer users of the same kind, so sizes and traffic are multiplied
    by `scale`. `unlimited` has the unscaled totals of a cache that never evicts.
    """

    def __init__(self, workload: Workload, layout: Layout, request_rate: float | None) -> None:
        requests = workload.requests
        if not workload.seconds:
            raise ValueError("all requests of the trace arrive at once; rates need their real arrival times")
        [self.unlimited] = compute_curve(requests, workload.block_tokens, layout, [UNLIMITED])
        if not self.unlimited.hit_tokens:
            raise ValueError(f"no cache would help: no prompt reuses a chunk of {layout.block_tokens} tokens")

        self._workload = workload
        self._layout = layout
        self.request_rate = request_rate or len(requests) / workload.seconds
        self.scale = self.request_rate * workload.seconds / len(requests)
        self.tokens = sum(request.tokens for request in requests)
        self.mean_prompt_tokens = self.tokens / len(requests)
        self.unlimited_hit_ratio = self.unlimited.hit_tokens / self.tokens
        overhead = VALUE_OVERHEAD_BYTES / max(1, layout.full_chunks)
        self._stored_chunk_bytes = (layout.chunk_bytes + overhead) * self.scale
        # Long conversations contain most of the tokens, so the mean is weighted by length.
        typical_tokens = sum(request.tokens**2 for request in requests) / self.tokens
        self._conversation_bytes = typical_tokens * layout.bytes_per_token + layout.checkpoint_bytes

    @property
    def loaded_bytes_per_token(self) -> float:
        return self.unlimited.read_chunks * self._layout.chunk_bytes / self.unlimited.hit_tokens

    def simulate(self, hardware: Hardware, progress: _Progress) -> tuple[list[Point], Point, float, float]:
        """Return the ascending curve, the drives' point, and the hit ratios of all memory and of the tier."""
        holds_everything = self.unlimited.written_chunks * self._stored_chunk_bytes / LEAST_LIVE_SHARE
        capacities = _capacities(2 * self._conversation_bytes * self.scale, holds_everything)
        capacities.append(hardware.drives * hardware.drive_bytes)
        chunks = [int(size * full_card(size).live_share / self._stored_chunk_bytes) for size in capacities]
        for memory_bytes in (hardware.host_memory_bytes, hardware.memory_tier_bytes):
            chunks.append(int(memory_bytes / self._layout.chunk_bytes / self.scale))
        requests = progress(self._workload.requests)
        *totals, in_memory, in_tier = compute_curve(
            requests, self._workload.block_tokens, self._layout, chunks
        )
        *curve, on_drives = map(self._point, capacities, totals)
        return curve, on_drives, in_memory.hit_tokens / self.tokens, in_tier.hit_tokens / self.tokens

    def _point(self, capacity: int, totals: Totals) -> Point:
        write_rate = totals.written_chunks * self._stored_chunk_bytes / self._workload.seconds
        read_rate = totals.read_chunks * self._layout.chunk_bytes * self.scale / self._workload.seconds
        return Point(
            capacity,
            hit_ratio=totals.hit_tokens / self.tokens,
            read_bytes_per_s=read_rate,
            write_bytes_per_s=write_rate,
            drive_writes_per_day=write_rate * full_card(capacity).write_amplification * _DAY_S / capacity,
        )


def build_report(
    footprint: Footprint,
    workload: Workload,
    request_rate: float | None,
    hardware: Hardware,
    progress: _Progress,
) -> Report:
    """Size the cache for a model and a workload, at `request_rate` or else at the workload's own rate.

    Raises:
        ValueError: The workload has no duration or no reuse.
    """
    load = _ScaledWorkload(workload, footprint.layout, request_rate)
    curve, on_drives, in_memory, in_tier = load.simulate(hardware, progress)
    best = load.unlimited_hit_ratio
    sufficient = next(point for point in curve if point.hit_ratio >= SUFFICIENT_SHARE * best)
    return Report(
        bytes_per_token=footprint.layout.bytes_per_token,
        checkpoint_bytes=footprint.layout.checkpoint_bytes,
        requests=len(workload.requests),
        requests_per_s=load.request_rate,
        mean_prompt_tokens=load.mean_prompt_tokens,
        hardware=hardware,
        curve=curve,
        unlimited_hit_ratio=best,
        sufficient_bytes=sufficient.capacity_bytes,
        endurance_bytes=min(_capacity_to_endure(point, hardware.dwpd) for point in (*curve, on_drives)),
        on_drives=on_drives,
        host_memory_hit_ratio=in_memory,
        # Both are LRU caches of the same requests, so the larger cache has every hit of the smaller.
        gain_over_host_memory=max(on_drives.hit_ratio - in_memory, 0) / (1 - in_memory),
        restore_tokens_per_s=hardware.drives * hardware.drive_bytes_per_s / load.loaded_bytes_per_token,
        hit_tokens_per_s=on_drives.hit_ratio * load.mean_prompt_tokens * load.request_rate,
        tiered=_tiered(load, hardware.memory_tier_bytes, in_tier, on_drives, sufficient),
        warnings=[*footprint.warnings, *_warnings(footprint.context, workload)],
    )


def _tiered(
    load: _ScaledWorkload, tier_bytes: int, in_tier: float, on_drives: Point, sufficient: Point
) -> Tiered:
    """Divide the hits between the drives and a memory tier whose hit ratio is `in_tier`.

    The tier is inclusive: it holds the most recent blocks, which larger drives hold too. The capacities
    therefore do not add up, and the drives serve only the hits that the tier misses.
    """
    hit_ratio = max(in_tier, on_drives.hit_ratio)
    from_drives = hit_ratio - in_tier
    needs_drives = in_tier < SUFFICIENT_SHARE * load.unlimited_hit_ratio
    needed_share = 1 - in_tier / sufficient.hit_ratio if needs_drives else 0.0
    return Tiered(
        memory_tier_bytes=tier_bytes,
        hit_ratio=hit_ratio,
        memory_share=in_tier / hit_ratio if hit_ratio else 0.0,
        drive_share=from_drives / hit_ratio if hit_ratio else 0.0,
        gain_over_memory_tier=from_drives / (1 - in_tier),
        drive_tokens_per_s=from_drives * load.mean_prompt_tokens * load.request_rate,
        needed_drive_bytes=sufficient.capacity_bytes if needs_drives else 0,
        needed_read_bytes_per_s=needed_share * sufficient.read_bytes_per_s,
    )


def _capacity_to_endure(point: Point, dwpd: float) -> int:
    """Return a capacity that takes the writes of `point` within `dwpd`.

    The result is at least the point's own capacity, because a smaller cache would miss and write more.
    """
    return math.ceil(point.capacity_bytes * max(point.drive_writes_per_day / dwpd, 1))


def _capacities(smallest: float, largest: float) -> list[int]:
    """Return round sizes from about `smallest` to at least `largest`, in bytes.

    There are two sizes per doubling, or one size per doubling if the range is very wide.
    """
    last = max(math.ceil(math.log2(largest)), 1)
    exponents = range(min(max(math.ceil(math.log2(smallest)), 1), last), last)
    factors = (2, 3) if 2 * len(exponents) < _MAX_POINTS else (2,)
    return [factor << exponent - 1 for exponent in exponents for factor in factors] + [1 << last]


def _warnings(context: int, workload: Workload) -> Iterator[str]:
    if workload.concurrency > 1 and 4 * workload.concurrency > workload.conversations:
        yield (
            f"{workload.conversations} conversations are too few to keep {workload.concurrency} open, "
            "so the curve is optimistic. Lower --concurrency and raise --request-rate."
        )
    if context and (too_long := sum(request.tokens > context for request in workload.requests)):
        yield f"{too_long:,} prompts exceed the model's {context:,} tokens, but count in full."
