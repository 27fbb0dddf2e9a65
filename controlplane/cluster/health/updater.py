"""Write card health to etcd. This is where the leader marks a card sick, healthy or unknown.

`plan_health` combines `verdict` and `damping` without I/O. `HealthUpdater` reads the metrics, applies the
plan and logs alerts.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from controlplane.base.logging import get_logger
from controlplane.cluster.events import EventSink
from controlplane.cluster.health import damping
from controlplane.cluster.health.damping import DampedHealth
from controlplane.cluster.health.verdict import (
    Verdict,
    evaluate_health,
    find_loss,
    last_known_verdict,
    next_record,
    require_reachable_after_loss,
    stored_verdict,
)
from controlplane.cluster.monitoring.metric_sources import HostEndpoints, MetricSource, MetricsSnapshot
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.cluster_records import read_checks
from controlplane.etcd.election import Leadership
from controlplane.etcd.writes import delete_health, write_health
from controlplane.model.alarm_names import ClusterAlarm
from controlplane.model.alarms import Alarm
from controlplane.model.card_check import NO_ANSWER, CardCheck
from controlplane.model.cards import CardRecord, ClusterSnapshot, Health, HealthRecord

# (host, device, serial). A replacement card under the same device name starts with no history.
CardKey = tuple[str, str, str]

# (alert name, subject)
AlertKey = tuple[str, str]

_REMEDIES = {
    "packet loss unconfirmed": "allow ICMP echo between the hosts, and check the reporting host's link",
    "health flapping": "repair the card or its link",
    "metrics unavailable": "start Prometheus on the leader, and check AWC_PROMETHEUS_URL",
    "witness unreachable": "start `akv-exporter witness` on the witness's host, and open the witness's port",
}

log = get_logger("health")


@dataclass(frozen=True, slots=True)
class HealthInput:
    """Inputs of one health cycle.

    Attributes:
        stored: Health records now in etcd.
        now: Unix seconds.
        warming_up: The leader is new and may write only healthy verdicts.
        unreadable: (host, device) pairs with a corrupt card record. Their health records are not deleted.
        pinging: Hosts expected to run a ping exporter.
        checks: The results of the hosts' Identify commands to their own cards.
    """

    cards: tuple[CardRecord, ...]
    stored: tuple[HealthRecord, ...]
    metrics: MetricsSnapshot
    now: float
    warming_up: bool = False
    unreadable: frozenset[tuple[str, str]] = frozenset()
    pinging: frozenset[str] = frozenset()
    checks: tuple[CardCheck, ...] = ()


@dataclass(frozen=True, slots=True)
class HealthPlan:
    """Result of one health cycle.

    Attributes:
        put: Health records to write.
        delete: (host, device) pairs whose card no longer exists.
        state: Damping state for the next cycle.
        notes: Description of unconfirmed packet loss, by serial.
    """

    put: tuple[HealthRecord, ...]
    delete: tuple[tuple[str, str], ...]
    state: Mapping[CardKey, DampedHealth] = field(default_factory=dict)
    notes: Mapping[str, str] = field(default_factory=dict)


def plan_health(inputs: HealthInput, state: Mapping[CardKey, DampedHealth]) -> HealthPlan:
    """Compute the health records to change. Cards of unmonitored (disabled) hosts are left alone."""
    previous = {(record.host, record.device): record for record in inputs.stored}
    listed = {(card.host, card.device): card for card in inputs.cards}
    put: list[HealthRecord] = []
    damped: dict[CardKey, DampedHealth] = {}
    notes: dict[str, str] = {}
    for location, card in sorted(listed.items()):
        if card.host not in inputs.metrics.samples:
            continue
        key = (*location, card.xdp_serial)
        damped[key], note = _evaluate_card(card, inputs, previous.get(location), state.get(key))
        if note:
            notes[card.xdp_serial] = note
        record = _record_to_write(card, damped[key], previous.get(location), inputs)
        if record is not None:
            put.append(record)
    delete = [
        location
        for location in sorted(previous)
        if location not in listed and location not in inputs.unreadable
    ]
    return HealthPlan(tuple(put), tuple(delete), damped, notes)


def _evaluate_card(
    card: CardRecord,
    inputs: HealthInput,
    stored: HealthRecord | None,
    previous_state: DampedHealth | None,
) -> tuple[DampedHealth, str | None]:
    """Return the card's new damping state and a description of any unconfirmed packet loss."""
    last_known = previous_state.last_known if previous_state is not None else last_known_verdict(card, stored)
    loss = find_loss(card, inputs.metrics.loss)
    verdict = evaluate_health(card, inputs.metrics.samples[card.host], loss)
    verdict = require_reachable_after_loss(
        verdict, last_known, loss, measured=bool(inputs.pinging - {card.host})
    )
    for check in inputs.checks:
        is_own = (check.host, check.xdp_serial) == (card.host, card.xdp_serial)
        # The card is not sick, because the fault may be in the host's probe, and gateways detect a hung card.
        if is_own and check.text.startswith(NO_ANSWER) and verdict.health is Health.HEALTHY:
            verdict = Verdict(Health.UNKNOWN, check.text, NO_ANSWER)
    if previous_state is None:
        return damping.first(verdict, stored_verdict(card, stored), last_known), loss.note
    return damping.step(previous_state, verdict), loss.note


def _record_to_write(
    card: CardRecord, state: DampedHealth, stored: HealthRecord | None, inputs: HealthInput
) -> HealthRecord | None:
    """Return the record to write, if any. A sick verdict is written only while the metrics still show it."""
    if state.published.health is Health.SICK and state.observed.health is not Health.SICK:
        return None
    return next_record(card, state.published, stored, inputs.now, inputs.warming_up)


def format_counts(states: Iterable[DampedHealth]) -> str:
    """Format the published health counts, for example `2 healthy, 1 sick`."""
    published = [state.published.health for state in states]
    parts = [f"{published.count(health)} {health.name.lower()}" for health in Health if health in published]
    return ", ".join(parts)


@dataclass(frozen=True, slots=True)
class AlertChanges:
    """Newly raised alerts with their reasons, and newly resolved alerts."""

    raised: Mapping[AlertKey, str]
    resolved: tuple[AlertKey, ...]


class AlertTracker:
    """Deduplicates alerts. An alert resolves after `resolve_after` consecutive cycles without it."""

    def __init__(self, resolve_after: int = 5) -> None:
        self._resolve_after = resolve_after
        self._absent: dict[AlertKey, int] = {}

    def update(self, active: Mapping[AlertKey, str], *, incomplete: bool = False) -> AlertChanges:
        """Record this cycle's active alerts. If the metrics were `incomplete`, no alert is resolved."""
        raised = {alert: reason for alert, reason in active.items() if alert not in self._absent}
        absent = {
            alert: 0 if alert in active else count + (not incomplete) for alert, count in self._absent.items()
        }
        resolved = tuple(alert for alert, count in absent.items() if count >= self._resolve_after)
        self._absent = {alert: count for alert, count in absent.items() if alert not in resolved}
        self._absent |= dict.fromkeys(raised, 0)
        return AlertChanges(raised, resolved)


class HealthUpdater:
    """Runs the leader's health cycle."""

    def __init__(self, metrics: MetricSource, events: EventSink) -> None:
        self._metrics = metrics
        self._events = events
        self._state: Mapping[CardKey, DampedHealth] = {}
        self._alerts = AlertTracker()
        self._alarms: dict[AlertKey, Alarm] = {}
        self._term = 0

    def alarms(self) -> list[Alarm]:
        return list(self._alarms.values())

    async def run(
        self, client: EtcdClient, leadership: Leadership, snapshot: ClusterSnapshot, warming_up: bool
    ) -> str:
        """Update the health of all cards and return a summary for the log.

        Args:
            client: The etcd client.
            leadership: Fences the writes. A new term resets the damping and the alerts.
            snapshot: The cluster's records.
            warming_up: The leader is new, and may write only healthy verdicts.

        Raises:
            StoreError: A read or a write failed, or the leadership was lost.
        """
        if leadership.term != self._term:
            self._term, self._state, self._alarms, self._alerts = leadership.term, {}, {}, AlertTracker()
        hosts = exporter_endpoints(snapshot)
        metrics = await self._metrics.read(hosts)
        inputs = HealthInput(
            cards=snapshot.cards,
            stored=snapshot.health,
            metrics=metrics,
            now=time.time(),
            warming_up=warming_up,
            unreadable=frozenset((r.host, r.name) for r in snapshot.unreadable if r.kind == "card"),
            pinging=frozenset(host for host, endpoints in hosts.items() if endpoints.ping),
            checks=await read_checks(client),
        )
        plan = plan_health(inputs, self._state)
        self._report_alerts(plan, metrics, witness_hosts(snapshot))
        self._state = plan.state
        await self._write(client, leadership, plan)
        return summarize(plan, metrics)

    def _report_alerts(self, plan: HealthPlan, metrics: MetricsSnapshot, witnesses: Iterable[str]) -> None:
        """Log each alert once when it is raised and once when it resolves."""
        alerts = {("packet loss unconfirmed", serial): note for serial, note in plan.notes.items()}
        alerts |= {
            ("health flapping", key[2]): "recovery is delayed until the card is stable"
            for key, state in plan.state.items()
            if state.flapping
        }
        if metrics.problem:
            alerts["metrics unavailable", "Prometheus"] = metrics.problem
        else:
            alerts |= _witness_alerts(metrics, witnesses)
        changes = self._alerts.update(alerts, incomplete=bool(metrics.problem))
        for (event, subject), reason in changes.raised.items():
            log.warning(event, subject=subject, reason=reason)
            self._events.record("alarm", subject, f"{event}: {reason}")
            self._alarms[event, subject] = Alarm(
                "warning", ClusterAlarm(event.replace(" ", "-")), subject, reason, _REMEDIES[event]
            )
        for event, subject in changes.resolved:
            del self._alarms[event, subject]
            log.info(f"{event}: resolved", subject=subject)

    async def _write(self, client: EtcdClient, leadership: Leadership, plan: HealthPlan) -> None:
        for record in plan.put:
            await write_health(client, record, leadership)
            log.info(
                "health",
                serial=record.xdp_serial,
                host=record.host,
                health_xdp=record.health_xdp.name.lower(),
                reason=record.reason,
            )
            text = f"{record.device} of {record.host} is {record.health_xdp.name.lower()}: {record.reason}"
            self._events.record("health", record.xdp_serial, text)
        for host, device in plan.delete:
            await delete_health(client, host, device, leadership)


def _witness_alerts(metrics: MetricsSnapshot, witnesses: Iterable[str]) -> dict[AlertKey, str]:
    samples = ((host, metrics.samples.get(host)) for host in witnesses)
    return {
        ("witness unreachable", host): sample.error
        for host, sample in samples
        if sample is not None and sample.error
    }


def exporter_endpoints(snapshot: ClusterSnapshot) -> dict[str, HostEndpoints]:
    """Return the exporter endpoints to read, by enabled host."""
    with_cards = {card.host for card in snapshot.cards}
    endpoints = {}
    for record in snapshot.hosts:
        watched = record.enabled and (record.host in with_cards or record.witness)
        cards = record.addresses.get("exporter", "") if watched else ""
        ping = record.addresses.get("ping", "") if record.enabled else ""
        if cards or ping:
            endpoints[record.host] = HostEndpoints(
                cards, ping, record.addresses.get("metrics_scheme") == "https"
            )
    return endpoints


def witness_hosts(snapshot: ClusterSnapshot) -> list[str]:
    """Return the names of the enabled witness hosts."""
    return [record.host for record in snapshot.hosts if record.enabled and record.witness]


def summarize(plan: HealthPlan, metrics: MetricsSnapshot) -> str:
    """Summarize one health cycle for the leader's log line."""
    published = format_counts(plan.state.values())
    text = f"{len(plan.state)} cards" + (f": {published}" if published else "")
    changes = [
        f"{record.xdp_serial} is {record.health_xdp.name.lower()} ({record.reason})" for record in plan.put
    ]
    text += f", changed: {', '.join(changes)}" if changes else ", none changed"
    text += "".join(f", {serial}: {note}" for serial, note in sorted(plan.notes.items()))
    return text + (f", {metrics.problem}" if metrics.problem else "")
