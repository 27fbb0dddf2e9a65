"""Totals of the gateways' traffic, and its recent history in fixed time steps.

All times are monotonic seconds.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial
from itertools import accumulate
from typing import NamedTuple

from akv.v1 import cache_pb2 as pb
from controlplane.base.request_errors import InvalidRequest
from controlplane.model.misses import LOAD_MISSES, MISS_REASONS
from controlplane.model.namespace_names import is_namespace_name
from controlplane.model.namespaces import REPORT_SECONDS
from controlplane.model.nvme import MAX_CARD_LIMIT, is_serial
from controlplane.model.token_sources import TOKEN_SOURCES, restored_share

STEP_SECONDS = 10
HISTORY_STEPS = 30
WINDOW_STEPS = 6
# In a cluster, a time step is shown this long after its end, when every gateway has had time to report.
SETTLE_SECONDS = REPORT_SECONDS + 5
# At most the last MAX_SAMPLE_SECONDS of a sample enter the history, which bounds the work per report.
MAX_SAMPLE_SECONDS = 30
MAX_SAMPLE_NAMESPACES = 2048
MAX_COUNT = 2**48
_MAX_TOTAL = 2**64 - 1
# Maximum number of namespaces, and separately of cards, that get their own series. Further names are counted
# under OTHER. The limits bound the memory and the size of the response.
MAX_SERIES = 512
MAX_SERIES_PER_CERTIFICATE = 128
# Maximum number of names without recent traffic that keep their own totals. Beyond this limit, the totals of
# the least recently reported names are merged into OTHER.
MAX_IDLE_SERIES = 128
OTHER = "__other__"

# The upper bounds of the dataplane's latency buckets, in seconds. An overflow bucket counts slower lookups.
LATENCY_BOUNDS = (
    50e-6, 100e-6, 250e-6, 500e-6, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5,
    1.0, 2.5, 5.0, 10.0,
)  # fmt: skip

# The counters of a `TrafficCounts` message, flattened: the eight integers, the latencies, the misses and the
# prompt tokens.
Counts = Sequence[float]
_BLOCKS, _HITS, _READ = range(3)
_FIRST_MISS = 8 + len(LATENCY_BOUNDS) + 1
_FIRST_SOURCE = _FIRST_MISS + len(MISS_REASONS)
_NO_TRAFFIC: Counts = (0,) * (_FIRST_SOURCE + len(TOKEN_SOURCES))
# Consecutive time steps, or None for the totals.
_Period = range | None


class Sample(NamedTuple):
    """A valid `TrafficSample`."""

    seconds: float
    age_seconds: float
    namespaces: Mapping[str, Counts]
    cards: Mapping[str, Counts]


def parse_sample(sample: pb.TrafficSample) -> Sample:
    """Validate a gateway's sample.

    Raises:
        InvalidRequest: The sample is malformed or too large.
    """
    if not (0 < sample.seconds <= 1e9 and 0 <= sample.age_seconds <= 1e9):
        raise InvalidRequest("traffic: seconds or age_seconds is out of range")
    if len(sample.namespaces) > MAX_SAMPLE_NAMESPACES or len(sample.cards) > MAX_CARD_LIMIT:
        raise InvalidRequest(
            f"traffic: more than {MAX_SAMPLE_NAMESPACES} namespaces or {MAX_CARD_LIMIT} cards"
        )
    namespaces = {row.name: _parse_counts(row, is_namespace_name) for row in sample.namespaces}
    cards = {row.name: _parse_counts(row, is_serial) for row in sample.cards}
    return Sample(sample.seconds, sample.age_seconds, namespaces, cards)


def _parse_counts(row: pb.TrafficCounts, is_name: Callable[[str], bool]) -> Counts:
    counts = [row.prompt_blocks, row.prompt_hits, row.read_bytes, row.written_bytes]
    counts += [row.restored_tokens, row.reads, row.read_microseconds, row.saved_prefill_milliseconds]
    counts += row.lookup_latency
    counts += (row.misses.get(reason, 0) for reason in MISS_REASONS)
    counts += (row.prompt_tokens.get(source, 0) for source in TOKEN_SOURCES)
    if not is_name(row.name) or len(counts) != len(_NO_TRAFFIC) or max(counts) >= MAX_COUNT:
        raise InvalidRequest(f"traffic: invalid name or counts of {row.name[:40]!r}")
    return counts


class _SeriesTable:
    """Traffic counts by namespace or card name.

    While a name has recent traffic, its series counts against the quota of the certificate that first
    reported the name.

    Attributes:
        series: The recent counts, by name and time step.
        totals: The cumulative counts by name, ordered from least to most recently reported.
    """

    def __init__(self) -> None:
        self.series: dict[str, dict[int, Counts]] = {}
        self.totals: dict[str, Counts] = {}
        self._owners: dict[str, str] = {}
        self._owned: Counter[str] = Counter()

    def add(self, certificate: str, rows: Mapping[str, Counts], shares: Mapping[int, float]) -> None:
        for reported_name, counts in rows.items():
            name = self._admit(certificate, reported_name)
            self._add_total(name, counts)
            steps = self.series.setdefault(name, {})
            for step, share in shares.items():
                totals = zip(steps.get(step, _NO_TRAFFIC), counts, strict=True)
                steps[step] = [total + share * count for total, count in totals]

    def drop_before(self, first: int) -> None:
        for name, steps in list(self.series.items()):
            self.series[name] = {step: counts for step, counts in steps.items() if step >= first}
            if not self.series[name]:
                del self.series[name]
                if name != OTHER:
                    self._owned[self._owners.pop(name)] -= 1
        idle = [name for name in self.totals if name not in self.series and name != OTHER]
        for name in idle[:-MAX_IDLE_SERIES]:
            self._add_total(OTHER, self.totals.pop(name))

    def by_name(self) -> dict[str, _Traffic]:
        return {
            name: _Traffic(self.series.get(name, {}), total) for name, total in sorted(self.totals.items())
        }

    def _add_total(self, name: str, counts: Counts) -> None:
        self.totals[name] = _sum([self.totals.pop(name, _NO_TRAFFIC), counts])

    def _admit(self, certificate: str, name: str) -> str:
        if name == OTHER or name in self._owners:
            return name
        if len(self._owners) >= MAX_SERIES or self._owned[certificate] >= MAX_SERIES_PER_CERTIFICATE:
            return OTHER
        self._owners[name] = certificate
        self._owned[certificate] += 1
        return name


class TrafficHistory:
    """The traffic since `started_at`, the beginning of a leader's term.

    With `is_live`, the rates end at the time of the summary, and their last time step is incomplete. The
    caller must then add a current sample of every gateway before each summary, as one server can.
    """

    def __init__(self, started_at: float, *, is_live: bool = False) -> None:
        self._started_at = started_at
        self._is_live = is_live
        self._shown = range(0)
        self._shown_until = 0.0  # In seconds since `started_at`.
        self._namespaces = _SeriesTable()
        self._cards = _SeriesTable()

    def add(self, certificate: str, sample: Sample, now: float) -> None:
        """Spread a sample evenly over the time that it covers, so that a delayed report causes no spike."""
        self._advance(now)
        end = now - sample.age_seconds - self._started_at
        start = max(end - min(sample.seconds, MAX_SAMPLE_SECONDS), self._shown.start * STEP_SECONDS)
        shares = {}
        if start < end:
            for step in range(math.floor(start / STEP_SECONDS), math.ceil(end / STEP_SECONDS)):
                overlap = min(end, (step + 1) * STEP_SECONDS) - max(start, step * STEP_SECONDS)
                shares[step] = overlap / sample.seconds
        self._namespaces.add(certificate, sample.namespaces, shares)
        self._cards.add(certificate, sample.cards, shares)

    def summary(self, now: float) -> pb.GetTrafficResponse:
        """Return the totals and the recent rates. The gateway fields are left unset."""
        self._advance(now)
        namespaces = self._namespaces.by_name()
        cards = self._cards.by_name()

        @cache
        def whole(period: _Period) -> _Cluster:
            card_hits = sum(card.during(period)[_HITS] for card in cards.values())
            return _Cluster(namespaces.values(), card_hits, period)

        def card_figures(card: _Traffic, period: _Period) -> _Figures:
            return whole(period).card_figures(card.during(period))

        return pb.GetTrafficResponse(
            total_seconds=now - self._started_at,
            window_seconds=self._seconds(self._shown[-WINDOW_STEPS:]),
            age_seconds=now - self._started_at - self._shown_until,
            step_seconds=STEP_SECONDS,
            cluster=self._series("", lambda period: whole(period).figures),
            namespaces=[self._series(name, each.namespace_figures) for name, each in namespaces.items()],
            cards=[self._series(name, partial(card_figures, each)) for name, each in cards.items()],
        )

    def _advance(self, now: float) -> None:
        until = now - self._started_at
        if not self._is_live:
            until = math.floor((until - SETTLE_SECONDS) / STEP_SECONDS) * STEP_SECONDS
        self._shown_until = max(self._shown_until, until)
        stop = math.ceil(self._shown_until / STEP_SECONDS)
        if stop > self._shown.stop:
            self._shown = range(max(0, stop - HISTORY_STEPS), stop)
            self._namespaces.drop_before(self._shown.start)
            self._cards.drop_before(self._shown.start)

    def _seconds(self, steps: Sequence[int]) -> float:
        """Return the duration of consecutive time steps."""
        if not steps:
            return 0
        return min((steps[-1] + 1) * STEP_SECONDS, self._shown_until) - steps[0] * STEP_SECONDS

    def _series(self, name: str, figures: Callable[[_Period], _Figures]) -> pb.TrafficSeries:
        window = self._shown[-WINDOW_STEPS:]
        recent = figures(window)
        steps = (range(step, step + 1) for step in self._shown)
        return pb.TrafficSeries(
            name=name,
            total=_totals(*figures(None)),
            current=_rates(*recent, self._seconds(window)) if window else None,
            history=[_rates(*figures(step), self._seconds(step)) for step in steps],
            missed_blocks=_misses(recent.counts),
        )


class _Figures(NamedTuple):
    """One series in one period. For a card, `blocks_asked` are those of the whole cluster."""

    counts: Counts
    blocks_asked: float
    hit_ratio: float | None


class _Traffic(NamedTuple):
    by_step: Mapping[int, Counts]
    total: Counts

    def during(self, period: _Period) -> Counts:
        if period is None:
            return self.total
        if len(period) == 1:
            return self.by_step.get(period[0], _NO_TRAFFIC)
        return _sum(self.by_step[step] for step in period if step in self.by_step)

    def is_from_engines(self, counts: Counts) -> bool:
        """Return True if the hit ratio of a namespace's `counts` is one of tokens, and not of blocks."""
        if any(counts[_FIRST_SOURCE:]):
            return True
        # An engine counts a prompt's tokens after the lookup. Until then, hits that it may never load earn no
        # credit. Any other traffic without tokens comes from plain clients in the engine's namespace.
        has_unread_hits = bool(counts[_HITS]) and not counts[_READ]
        return has_unread_hits and any(self.total[_FIRST_SOURCE:])

    def namespace_figures(self, period: _Period) -> _Figures:
        counts = self.during(period)
        ratio = (
            restored_share(_prompt_tokens(counts)) if self.is_from_engines(counts) else _block_ratio(counts)
        )
        return _Figures(counts, counts[_BLOCKS], ratio)


class _Cluster:
    """The sum of all namespaces in one period.

    The engines' hit ratio counts tokens, and that of plain clients counts blocks. The cluster's ratio is the
    mean of the two, weighted by the blocks that each has looked up.
    """

    def __init__(self, namespaces: Iterable[_Traffic], card_hits: float, period: _Period) -> None:
        of_engines: list[Counts] = []
        of_clients: list[Counts] = []
        for namespace in namespaces:
            counts = namespace.during(period)
            (of_engines if namespace.is_from_engines(counts) else of_clients).append(counts)
        engines = _sum(of_engines)
        clients = _sum(of_clients)
        tokens = _prompt_tokens(engines)
        client_ratio = _block_ratio(clients)
        # The lookups that belong to the engines' tokens may lie in an earlier period.
        weights = engines[_BLOCKS] or 1, clients[_BLOCKS]
        counts = _sum([engines, clients])
        self.figures = _Figures(
            counts, counts[_BLOCKS], _mean([restored_share(tokens), client_ratio], weights)
        )
        clients_from_cards = client_ratio and min(client_ratio, card_hits / clients[_BLOCKS])
        self._from_cards = _mean([restored_share(tokens, ("drives", "peers")), clients_from_cards], weights)
        self._card_hits = card_hits

    def card_figures(self, counts: Counts) -> _Figures:
        """Give a card a part of the hit ratio, in proportion to its part of all the cards' hits."""
        part = counts[_HITS] / self._card_hits if self._card_hits else 0
        return _Figures(counts, self.figures.blocks_asked, self._from_cards and self._from_cards * part)


def _sum(rows: Iterable[Counts]) -> Counts:
    return list(map(sum, zip(_NO_TRAFFIC, *rows, strict=True)))


def _mean(ratios: Sequence[float | None], weights: Sequence[float]) -> float | None:
    """Return the weighted mean of the ratios that are known. A single such ratio is returned exactly."""
    known = [(ratio, weight) for ratio, weight in zip(ratios, weights, strict=True) if ratio is not None]
    total = sum(weight for _, weight in known)
    return sum(ratio * (weight / total) for ratio, weight in known) if known else None


def _misses(counts: Counts) -> dict[str, float]:
    by_reason = zip(MISS_REASONS, counts[_FIRST_MISS:_FIRST_SOURCE], strict=True)
    return {reason: count for reason, count in by_reason if count}


def _prompt_tokens(counts: Counts) -> dict[str, int]:
    tokens = counts[_FIRST_SOURCE:]
    if not any(tokens):
        return {}
    return {source: _uint64(round(count)) for source, count in zip(TOKEN_SOURCES, tokens, strict=True)}


def _block_ratio(counts: Counts) -> float | None:
    hits = counts[_HITS] - sum(count for reason, count in _misses(counts).items() if reason in LOAD_MISSES)
    # Clamp the ratio, because a failed load is counted later than its lookup.
    return min(1.0, max(0.0, hits) / counts[_BLOCKS]) if counts[_BLOCKS] else None


def _totals(counts: Counts, blocks_asked: float, hit_ratio: float | None) -> pb.TrafficTotals:
    _, _, read, written, tokens, reads, read_microseconds, saved_ms, *latency = counts[:_FIRST_MISS]
    is_saving_known = saved_ms or (_prompt_tokens(counts) and not tokens)
    return pb.TrafficTotals(
        hit_ratio=hit_ratio,
        blocks=_uint64(blocks_asked),
        read_bytes=_uint64(read),
        written_bytes=_uint64(written),
        restored_tokens=_uint64(tokens),
        prompt_tokens=_prompt_tokens(counts),
        saved_prefill_seconds=saved_ms / 1000 if is_saving_known else None,
        lookup_p50_seconds=_quantile(latency, 0.5),
        lookup_p99_seconds=_quantile(latency, 0.99),
        mean_read_seconds=read_microseconds / 1e6 / reads if reads else None,
        mean_read_bytes=read / reads if reads else None,
        missed_blocks={reason: _uint64(count) for reason, count in _misses(counts).items()},
    )


def _uint64(count: float) -> int:
    """Clamp a count to uint64, so that a gateway's false counters cannot overflow a response field."""
    return min(int(count), _MAX_TOTAL)


def _rates(counts: Counts, blocks_asked: float, hit_ratio: float | None, seconds: float) -> pb.TrafficRates:
    _, _, read, written, _, reads, read_microseconds, _, *latency = counts[:_FIRST_MISS]
    return pb.TrafficRates(
        hit_ratio=hit_ratio,
        prompt_tokens=_prompt_tokens(counts),
        blocks_per_second=blocks_asked / seconds,
        read_bytes_per_second=read / seconds,
        written_bytes_per_second=written / seconds,
        lookup_p50_seconds=_quantile(latency, 0.5),
        lookup_p99_seconds=_quantile(latency, 0.99),
        mean_read_seconds=read_microseconds / 1e6 / reads if reads else None,
        mean_read_bytes=read / reads if reads else None,
    )


def _quantile(buckets: Counts, fraction: float) -> float | None:
    """Estimate a latency quantile in seconds, or return None for an empty histogram.

    The estimate interpolates within a bucket, as Prometheus does.
    """
    cumulative = list(accumulate(buckets))
    rank = fraction * cumulative[-1]
    if not rank:
        return None
    index = bisect_left(cumulative, rank)
    if index == len(LATENCY_BOUNDS):
        return LATENCY_BOUNDS[-1]
    low, high = LATENCY_BOUNDS[index - 1] if index else 0.0, LATENCY_BOUNDS[index]
    return high - (high - low) * (cumulative[index] - rank) / buckets[index]
