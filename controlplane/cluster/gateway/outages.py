"""Explains why a gateway's plan has cards out of service, in the words of the cluster's alarms. No I/O."""

from __future__ import annotations

from dataclasses import replace

from controlplane.cluster.status.card_alarms import card_alarms
from controlplane.model.alarm_names import CardAlarm, ClusterAlarm
from controlplane.model.alarms import Alarm
from controlplane.model.cards import ClusterSnapshot
from controlplane.model.plan import GatewayPlan, PlannedCard, UnroutableReason

_CAUSES = (CardAlarm.SICK, CardAlarm.UNKNOWN, ClusterAlarm.CARD_MISSING)
_REMEDY = "run clustercli alarms for the cause"


def outage_alarms(plan: GatewayPlan, snapshot: ClusterSnapshot | None) -> dict[str, Alarm]:
    """Return an alarm for each card that is out of service, by serial. A saved plan has no `snapshot`."""
    cards = [card for card in plan.cards if not card.routable]
    alarms = card_alarms(snapshot, ()) if cards and snapshot else ()
    causes = {alarm.subject: alarm for alarm in alarms if alarm.name in _CAUSES}
    return {card.serial: _outage_alarm(card, causes.get(card.serial)) for card in cards}


def _outage_alarm(card: PlannedCard, cause: Alarm | None) -> Alarm:
    if cause is not None and cause.name != CardAlarm.UNKNOWN:
        return cause
    if card.reason is not UnroutableReason.SICK:
        text = "no enabled host lists an address of the card"
        return Alarm("warning", ClusterAlarm.CARD_MISSING, card.serial, text, _REMEDY)
    text = "the cluster has taken the card out of service"
    if cause is None:
        return Alarm("warning", CardAlarm.SICK, card.serial, text, _REMEDY)
    return replace(
        cause, name=CardAlarm.SICK, text=f"{text}, and cannot tell if it has recovered: {cause.text}"
    )
