"""The health of a cache and of each card, as `akv status`, the dashboard and the metrics show it. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from akv.v1 import cluster_pb2 as pb
from controlplane.model.alarms import SATURATED, SLOW, STARTING, Alarm
from controlplane.model.cards import Health

HEALTHY = "healthy"
CONNECTED = "connected"

Alarms = Sequence[Alarm] | Sequence[pb.Alarm]


@dataclass(frozen=True, slots=True)
class CardHealth:
    """One card. docs/reference/json.md describes the fields, which are keys of `akv status --json`."""

    serial: str
    host: str
    remote: bool
    serving: bool
    state: str
    reason: str
    device: str
    drives: dict[str, str]
    draining: bool


def assess(
    alarms: Alarms, listed: pb.ListCardsResponse, *, has_failure: bool = False
) -> tuple[str, list[CardHealth]]:
    """Return `healthy`, `starting`, `degraded` or `critical`, and the cards with the worst first.

    Args:
        alarms: The active alarms of a server or a cluster.
        listed: Its cards and peers.
        has_failure: A check failed, or a part of the status could not be read.
    """
    cards = [_assess_card(card, alarms) for card in listed.cards]
    cards.sort(key=lambda card: (card.serving, card.state == HEALTHY))
    if any(alarm.severity == "critical" for alarm in alarms):
        return "critical", cards
    if any(alarm.name == STARTING for alarm in alarms):
        return STARTING, cards
    if cards and not any(card.serving for card in cards):
        return "critical", cards
    has_sick_card = any(card.state != HEALTHY for card in cards)
    lacks_peer = any(peer.state != CONNECTED for peer in listed.peers)
    return "degraded" if alarms or has_failure or has_sick_card or lacks_peer else HEALTHY, cards


def _assess_card(card: pb.RegisteredCard, alarms: Alarms) -> CardHealth:
    # Several hosts may list one serial. The place that gateways use decides.
    place = max(
        card.places,
        key=lambda place: (_is_serving(place), place.in_use),
        default=pb.CardPlace(check="missing", check_text="no host lists it"),
    )
    state, reason = _card_state(place, {a.name: a.text for a in alarms if a.subject == card.xdp_serial})
    return CardHealth(
        serial=card.xdp_serial,
        host=place.host,
        remote=place.in_use and not place.device,  # A server knows the devices only of its own cards.
        serving=_is_serving(place),
        state=state,
        reason=reason,
        device=place.device,
        drives=dict(sorted(place.drives.items())),
        draining=card.draining,
    )


def _is_serving(place: pb.CardPlace) -> bool:
    """Return True if gateways may use the place. Unknown health does not take a card out of service."""
    return place.in_use and place.state in ("", "running") and place.health_xdp != Health.SICK


def _card_state(place: pb.CardPlace, alarm_texts: dict[str, str]) -> tuple[str, str]:
    """Return a card's state and the reason for it, given the text of each alarm about the card."""
    if not place.in_use:
        return place.check, place.check_text
    if place.health_xdp == Health.SICK:
        return "sick", place.reason
    # The card is starting or connecting, or its host has reported it as stopped and the leader is behind.
    if not _is_serving(place):
        return place.state, place.reason if place.health_xdp == Health.UNKNOWN else ""
    for fault in ("unreachable", SLOW, SATURATED):
        if f"card-{fault}" in alarm_texts or place.reason == fault:
            return fault, alarm_texts.get(f"card-{fault}", "")
    return (HEALTHY, "") if place.health_xdp == Health.HEALTHY else ("unknown", place.reason)
