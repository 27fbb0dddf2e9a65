"""Turns the dataplane's counters into samples of traffic. All times are monotonic seconds."""

from __future__ import annotations

import secrets
from collections.abc import Sequence

from akv.v1 import cache_pb2, dataplane_pb2
from controlplane.model.misses import MISS_REASONS
from controlplane.model.namespaces import REPORT_TTL_SECONDS
from controlplane.model.token_sources import TOKEN_SOURCES

# An unacknowledged sample is discarded at this age. The leader detects a duplicate sample only until the
# gateway's previous report expires, so a later retry could be counted twice.
MAX_AGE_SECONDS = REPORT_TTL_SECONDS - 15
# A gateway is idle after this long without traffic. The period is long because LLM agents pause for many
# seconds between turns.
IDLE_SECONDS = 60
# After an idle period, this many readings with new traffic each trigger an immediate report, so that
# `clustercli stats` shows the first requests promptly. Later traffic waits for the periodic reports.
_FIRST_READINGS = 10
# The workers are saturated if their mean utilisation exceeds this fraction over at least one second.
_SATURATED_SHARE = 0.85
# Saturation is reported for this long after it stops, so that an operator can run `doctor` after a load test.
SATURATED_SECONDS = 600

# The dataplane counters for the fields of TrafficCounts, in the order that `_counts` unpacks. Cards have no
# counters for looked-up blocks or for `_NAMESPACE_ONLY`, so these fields are 0 for a card.
_NAMESPACE_ONLY = (
    "restored_tokens",
    "reads",
    "read_us",
    "prefill_saved_ms",
    *(f"tokens_{source}" for source in TOKEN_SOURCES),
    *(f"miss_{reason}" for reason in MISS_REASONS),
)
_NAMESPACE_COUNTERS = ("prompt_blocks", "prompt_hits", "bytes_read", "bytes_written", *_NAMESPACE_ONLY)
_CARD_COUNTERS = (
    "prompt_blocks_total",
    "prompt_hits_total",
    "read_bytes_total",
    "written_bytes_total",
    *_NAMESPACE_ONLY,
)


class Reading:
    """The counters in a status that arrived at `time`."""

    def __init__(self, status: dataplane_pb2.GetStatusResponse, time: float) -> None:
        self.time = time
        self.dataplane_start = status.start_time_seconds
        self.busy_seconds = status.counters.get("busy_ns", 0) / 1e9
        self.workers = status.capacity.workers
        self.clients = {state.name: state.sessions for state in status.namespace_states}
        self.namespaces = {name: _namespace_values(entry) for name, entry in status.namespaces.items()}
        self.cards = {
            card.serial: [*(card.metrics.get(key, 0) for key in _CARD_COUNTERS), *card.lookup_latency]
            for card in status.cards
        }


def _namespace_values(namespace: dataplane_pb2.NamespaceStatus) -> list[int]:
    counters = {key: namespace.counters.get(key, 0) for key in _NAMESPACE_COUNTERS}
    # The gateway's copies fill and wear the cards as the clients' stores do.
    counters["bytes_written"] += namespace.counters.get("bytes_copied", 0)
    return [*counters.values(), *namespace.lookup_latency]


class IdleDetector:
    """Detects an idle gateway, which has had no traffic yet or no traffic for `IDLE_SECONDS`."""

    def __init__(self) -> None:
        self._total = 0
        self._idle_from = float("-inf")
        self._busy_readings = 0
        self._has_new_traffic = False

    @property
    def has_first_traffic(self) -> bool:
        """True if the latest reading is one of the first few that show new traffic after an idle period."""
        return self._has_new_traffic and self._busy_readings <= _FIRST_READINGS

    def is_idle(self, latest: Reading) -> bool:
        """Record a new reading, and return True if the gateway is idle at the time of that reading."""
        total = sum(map(sum, latest.namespaces.values()))
        if latest.time >= self._idle_from:
            self._busy_readings = 0
        self._has_new_traffic = total != self._total
        if self._has_new_traffic:
            self._busy_readings += 1
            self._total = total
            self._idle_from = latest.time + IDLE_SECONDS
        return latest.time >= self._idle_from


class SaturationDetector:
    """Detects whether the dataplane's workers were saturated within the last `SATURATED_SECONDS`."""

    def __init__(self) -> None:
        self._start: Reading | None = None
        self._saturated_until = float("-inf")

    def was_saturated(self, latest: Reading) -> bool:
        """Record a new reading, and return True if the workers are, or recently were, saturated."""
        start = self._start = self._start or latest
        seconds = latest.time - start.time
        if seconds >= 1:
            if latest.busy_seconds - start.busy_seconds > _SATURATED_SHARE * seconds * latest.workers:
                self._saturated_until = latest.time + SATURATED_SECONDS
            self._start = latest
        return latest.time < self._saturated_until


class TrafficSampler:
    """Divides the traffic into consecutive samples.

    `sample` returns the same sample until `acknowledge` is called or the sample exceeds `MAX_AGE_SECONDS`.
    """

    def __init__(self) -> None:
        self._sampled: Reading | None = None
        self._pending: cache_pb2.TrafficSample | None = None

    def sample(self, latest: Reading, now: float) -> cache_pb2.TrafficSample | None:
        """Return the sample to send, or None without a new reading. The first reading is only a baseline."""
        if self._sampled is None:
            self._sampled = latest
        if now - self._sampled.time > MAX_AGE_SECONDS:
            self._pending = None
        if self._pending is None and latest.time > self._sampled.time:
            self._pending = _sample_between(self._sampled, latest)
            self._sampled = latest
        if self._pending is not None:
            self._pending.age_seconds = now - self._sampled.time
        return self._pending

    def acknowledge(self) -> None:
        self._pending = None


def _sample_between(before: Reading, after: Reading) -> cache_pb2.TrafficSample:
    sample = cache_pb2.TrafficSample(id=secrets.randbits(64), seconds=after.time - before.time)
    restarted = after.dataplane_start != before.dataplane_start
    for name, values in after.namespaces.items():
        increase = increase_between(None if restarted else before.namespaces.get(name), values)
        if any(increase) or name in after.clients:
            sample.namespaces.append(_counts(name, increase))
    for serial, values in after.cards.items():
        increase = increase_between(None if restarted else before.cards.get(serial), values)
        if any(increase):
            sample.cards.append(_counts(serial, increase))
    return sample


def increase_between(before: Sequence[int] | None, after: Sequence[int]) -> Sequence[int]:
    """Return the increase of each counter, or `after` if the counters were reset.

    A card's counters restart from zero whenever the card is added to the dataplane.
    """
    if before is None:
        return after
    differences = [new - old for old, new in zip(before, after, strict=True)]
    return after if min(differences) < 0 else differences


def _counts(name: str, values: Sequence[int]) -> cache_pb2.TrafficCounts:
    blocks, hits, read, written, tokens, reads, read_microseconds, saved, *others = values
    rest = iter(others)
    return cache_pb2.TrafficCounts(
        name=name,
        prompt_blocks=blocks,
        prompt_hits=hits,
        read_bytes=read,
        written_bytes=written,
        restored_tokens=tokens,
        reads=reads,
        read_microseconds=read_microseconds,
        saved_prefill_milliseconds=saved,
        prompt_tokens={source: count for source, count in zip(TOKEN_SOURCES, rest, strict=False) if count},
        misses={reason: count for reason, count in zip(MISS_REASONS, rest, strict=False) if count},
        lookup_latency=rest,
    )
