"""Judges a peer's card by what the peer reports about it. No I/O, and times are monotonic seconds.

The verdict is only for display. Each gateway finds out by itself which cards it can use.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from controlplane.base.units import duration_text
from controlplane.model.alarm_names import CardAlarm
from controlplane.server.peers.messages import CardReport
from controlplane.server.peers.table import Peer

# Observing a hung card and waiting for a dead peer each delay a report by several seconds.
MAX_REPORT_AGE_SECONDS = 30.0


@dataclass(frozen=True, slots=True)
class HealthReport:
    """One observation of a server's cards. `cards` is by serial, and None if the server sends no health."""

    cards: Mapping[str, CardReport] | None
    observed_at: float


@dataclass(frozen=True, slots=True)
class PeerCardHealth:
    """The state of a peer's card.

    Attributes:
        reason: The cause of a state other than `healthy`.
        alarms: The text of each alarm that follows from the report, by the alarm's name.
    """

    state: Literal["healthy", "starting", "sick", "unknown"] = "healthy"
    reason: str = ""
    alarms: Mapping[CardAlarm, str] = field(default_factory=dict)

    @property
    def is_down(self) -> bool:
        return self.state in ("sick", "starting")


def judge_card(peer: Peer, serial: str, report: HealthReport, now: float) -> PeerCardHealth:
    """Return the state of one of `peer`'s cards, given the peer's latest report."""
    if report.cards is None:
        return _unknown(f"{peer.name} runs an earlier release, which does not report its cards' health")
    card = report.cards.get(serial, CardReport(is_starting=True))
    # Only the names of card alarms are accepted, so that a peer cannot invent an alarm about this server.
    alarms = {name: card.alarms[name] for name in CardAlarm if name in card.alarms}
    problem = alarms.get(CardAlarm.SICK)
    age = now - report.observed_at
    if peer.failure is not None or age > MAX_REPORT_AGE_SECONDS:
        silence = f"{peer.name} last reported on the card {duration_text(age)} ago"
        return _unknown(silence if problem is None else f"{silence}, when it was sick: {problem}")
    if CardAlarm.UNKNOWN in alarms:
        return _unknown(f"on {peer.name}: {alarms[CardAlarm.UNKNOWN]}")
    if card.is_starting:
        return PeerCardHealth("starting", f"{peer.name} is starting the card")
    texts = {name: f"on {peer.name}: {text}" for name, text in alarms.items()}
    return PeerCardHealth("healthy" if problem is None else "sick", problem or "", texts)


def _unknown(reason: str) -> PeerCardHealth:
    return PeerCardHealth("unknown", reason, {CardAlarm.UNKNOWN: reason})
