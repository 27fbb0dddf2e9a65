"""The alarms of a gateway whose cards come from a cluster."""

from __future__ import annotations

from dataclasses import replace

import pytest

from akv.v1.dataplane_pb2 import CardStatus
from controlplane.cluster.gateway.outages import outage_alarms
from controlplane.gateway.metrics import ClusterStatus, GatewayStatus
from controlplane.health.card_metrics import CardCollector, Reading
from controlplane.model.alarms import Alarm
from controlplane.model.cards import (
    CardRecord,
    ClusterSnapshot,
    Health,
    HealthRecord,
    HostRecord,
    RegistryEntry,
)
from controlplane.model.plan import GatewayPlan, PlannedCard, UnroutableReason
from controlplane.server.health.alarms import list_alarms
from controlplane.server.health.snapshot import GatewayState, Snapshot

NOW = 1000.0
CURRENT = ClusterStatus(
    stale=False, last_answer=NOW, slots_moved=0, cards_without_slot=0, problems=0, certificate_expiry={}
)


def alarms(cluster: ClusterStatus, *cards: CardStatus, uptime: float = 100) -> list[Alarm]:
    status = GatewayStatus(None, cluster, True, None, reload_failed=False, started=NOW - uptime, written=NOW)
    gateway = GatewayState(cards=[CardStatus(serial="GOOD", active=True), *cards], metrics=status)
    return list_alarms(Snapshot("gpu-1", [], gateway, CardCollector(Reading((), None, 0), 0)))


@pytest.mark.parametrize(
    ("last_answer", "error", "uptime", "expected"),
    [
        pytest.param(NOW - 2, "no answer", 100, [], id="election"),
        pytest.param(NOW - 60, "no answer", 100, ["cluster-stale"], id="outage"),
        pytest.param(None, None, 1, [], id="first read"),
        pytest.param(None, "no answer", 1, ["cluster-stale"], id="first read failed"),
        pytest.param(None, None, 100, ["cluster-stale"], id="no credentials"),
    ],
)
def test_silent_cluster(
    last_answer: float | None, error: str | None, uptime: int, expected: list[str]
) -> None:
    cluster = replace(CURRENT, stale=True, last_answer=last_answer, error=error)
    assert [alarm.name for alarm in alarms(cluster, uptime=uptime)] == expected


@pytest.mark.parametrize(
    ("reason", "health", "name", "text"),
    [
        (UnroutableReason.SICK, Health.SICK, "card-sick", "the cause"),
        (UnroutableReason.SICK, Health.UNKNOWN, "card-sick", "cannot tell if it has recovered: the cause"),
        (UnroutableReason.HOST_DISABLED, Health.HEALTHY, "card-missing", "no enabled host lists the card"),
        (UnroutableReason.ABSENT, Health.HEALTHY, "card-missing", "no enabled host lists an address"),
    ],
)
def test_card_out_of_service_has_one_alarm(
    reason: UnroutableReason, health: Health, name: str, text: str
) -> None:
    snapshot = ClusterSnapshot(
        revision=1,
        config=None,
        registry=(RegistryEntry("A", "nqn.a", "", 1),),
        hosts=(HostRecord("host", enabled=reason is not UnroutableReason.HOST_DISABLED, witness=False),),
        cards=(CardRecord("host", "xdp0", "A", "nqn.a", "", ()),),
        health=(HealthRecord("host", "xdp0", "A", health, Health.SICK, 0, "the cause"),),
    )
    plan = GatewayPlan("uuid", 1, (PlannedCard(0, "A", "nqn.a", "", (), reason),))
    cluster = replace(CURRENT, outages=outage_alarms(plan, snapshot))
    [alarm] = alarms(cluster, CardStatus(serial="A", fault="no-path"))
    assert (alarm.name, alarm.subject) == (name, "A")
    assert text in alarm.text
