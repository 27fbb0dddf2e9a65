"""The Prometheus metrics of one server (docs/reference/metrics.md). No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from controlplane.gateway.metrics import render
from controlplane.gateway.tenant_metrics import render_tenant_bytes
from controlplane.health.assessment import CardHealth
from controlplane.model.alarms import Alarm
from controlplane.server.health.snapshot import CardState, Snapshot

# The type, name and description of the metric for each of a card's counters.
_CARD_METRICS: dict[str, tuple[type[GaugeMetricFamily | CounterMetricFamily], str, str]] = {
    "capacity": (GaugeMetricFamily, "akv_card_capacity_bytes", "Space for values on the card's drives."),
    "bytes": (GaugeMetricFamily, "akv_card_used_bytes", "Space that the card's values occupy."),
    "full": (
        GaugeMetricFamily,
        "akv_card_full",
        "1 while the card is full, so that new values evict others.",
    ),
    "keys": (GaugeMetricFamily, "akv_card_values", "Values that the card holds."),
    "evictions": (CounterMetricFamily, "akv_card_evictions", "Values that the card evicted to make room."),
}


def render_metrics(
    snapshot: Snapshot, alarms: Sequence[Alarm], health: str, cards: Sequence[CardHealth] = ()
) -> str:
    """Return the metrics of the server and its gateway. Unknown values are omitted."""
    own = generate_latest(_Collector(snapshot, alarms, health, cards)).decode()
    own += render_tenant_bytes(snapshot.tenant_bytes)
    if snapshot.gateway is None or snapshot.gateway.metrics is None:
        return own
    return own + render(snapshot.gateway.metrics)


@dataclass(frozen=True, slots=True)
class _Collector:
    snapshot: Snapshot
    alarms: Sequence[Alarm]
    health: str
    cards: Sequence[CardHealth]

    def collect(self) -> Iterator[Metric]:
        health = GaugeMetricFamily("akv_health", "1 for the health that akv status shows.", labels=["state"])
        health.add_metric([self.health], 1)
        yield from (health, _alarm_metric(self.alarms))
        if self.snapshot.cards:
            yield from _card_metrics(self.snapshot.cards)
            yield from _drive_metrics(self.snapshot)
            yield from self.snapshot.listing.collect()
        yield from _age_metrics(self.snapshot)
        if remote := [card for card in self.cards if card.remote]:
            yield _remote_card_metric(remote)
        if self.snapshot.peer_read_bytes:
            yield _peer_metric(self.snapshot.peer_read_bytes)


def _alarm_metric(alarms: Sequence[Alarm]) -> Metric:
    family = GaugeMetricFamily(
        "akv_alarm", "1 while the alarm is active, else absent.", labels=("name", "severity", "subject")
    )
    # Prometheus rejects a repeated series, and the alarms about incompatible clients share their subject.
    for labels in sorted({(alarm.name, alarm.severity, alarm.subject) for alarm in alarms}):
        family.add_metric(labels, 1)
    return family


def _remote_card_metric(cards: Sequence[CardHealth]) -> Metric:
    family = GaugeMetricFamily(
        "akv_remote_card_state",
        "1 for the state that akv status shows for a card on another host.",
        labels=("serial", "host", "state"),
    )
    for card in cards:
        family.add_metric((card.serial, card.host, card.state), 1)
    return family


def _peer_metric(read_bytes: Mapping[str, int]) -> Metric:
    family = CounterMetricFamily(
        "akv_peer_read_bytes", "Bytes that clients read from the cards of a peer.", labels=["host"]
    )
    for host, count in sorted(read_bytes.items()):
        family.add_metric([host], count)
    return family


def _card_metrics(cards: Sequence[CardState]) -> Iterator[Metric]:
    up = GaugeMetricFamily("akv_card_up", "1 if the card is in service.", labels=["serial"])
    for card in cards:
        up.add_metric([card.serial], card.problem is None)
    yield up
    for key, (kind, name, description) in _CARD_METRICS.items():
        family = kind(name, description, labels=["serial"])
        for card in cards:
            if card.stats is not None:
                family.add_metric([card.serial], card.stats[key])
        yield family


def _age_metrics(snapshot: Snapshot) -> Iterator[Metric]:
    limits = GaugeMetricFamily(
        "akv_max_age_seconds",
        "The maximum age that a card (by serial) or the `memory` tier enforces. Absent without a limit.",
        labels=["place"],
    )
    oldest = GaugeMetricFamily(
        "akv_oldest_block_seconds",
        "Age of the oldest block that is not yet erased there, or 0. Absent without a limit.",
        labels=["place"],
    )
    tier = snapshot.gateway.memory_tier if snapshot.gateway else None
    for place, age in (("memory", tier), *((card.serial, card.age) for card in snapshot.cards)):
        if age is not None and age.max_age_seconds:
            limits.add_metric([place], age.max_age_seconds)
            oldest.add_metric([place], age.oldest_block_seconds)
    yield from (limits, oldest)


def _drive_metrics(snapshot: Snapshot) -> Iterator[Metric]:
    labels = ("serial", "drive")
    states = GaugeMetricFamily(
        "akv_drive_state",
        "1 for the drive's state: in-use, slow, full, failed (or stalled), unused (dropped) or "
        "idle (card down).",
        labels=(*labels, "state"),
    )
    written = CounterMetricFamily(
        "akv_drive_written_bytes", "Bytes that the card wrote to the drive.", labels=labels
    )
    for path in snapshot.unavailable_drives:
        states.add_metric(("", str(path), "unused"), 1)
    for card in snapshot.cards:
        for drive in card.drives:
            states.add_metric((card.serial, drive.path, drive.state), 1)
        for counters in card.stats["drives"] if card.stats else ():
            written.add_metric((card.serial, counters["path"]), counters["bytes_written"])
    yield from (states, written)
