"""Cards beyond the limit. Host a has the first eight cards, and host b the later ones."""

from __future__ import annotations

from dataclasses import replace

import pytest

from controlplane.cluster.cards.vacancies import GONE_AFTER_CYCLES, Vacancies
from controlplane.cluster.status.card_alarms import card_alarms
from controlplane.model.cards import (
    CardRecord,
    ClusterConfig,
    ClusterSnapshot,
    HostRecord,
    RegistryEntry,
    UnreadableRecord,
)


def cluster(cards: int = 9, *, unlisted: str = "", stopped: str = "", limit: int = 8) -> ClusterSnapshot:
    serials = "ABCDEFGHIJ"[:cards]
    states = dict.fromkeys(serials, "running") | dict.fromkeys(stopped, "stopped")
    return ClusterSnapshot(
        revision=1,
        config=ClusterConfig("kv", 0, "uuid", limit),
        registry=tuple(RegistryEntry(s, f"nqn.{s}", "", number) for number, s in enumerate(serials, 1)),
        hosts=(HostRecord("a", True, False), HostRecord("b", True, False)),
        cards=tuple(
            CardRecord("a" if s < "I" else "b", f"xdp{s}", s, f"nqn.{s}", "", (), states[s])
            for s in serials
            if s not in unlisted
        ),
    )


def observe(vacancies: Vacancies, snapshot: ClusterSnapshot, cycles: int = GONE_AFTER_CYCLES) -> str | None:
    """Return the last cycle's result, and assert that the earlier ones have none."""
    assert not any(vacancies.observe(snapshot) for _ in range(cycles - 1))
    return vacancies.observe(snapshot)


A_REMOVED = (HostRecord("a", False, False), HostRecord("b", True, False))
UNREADABLE = (UnreadableRecord("card", "a", "xdpC"),)


@pytest.mark.parametrize(
    ("snapshot", "forgotten"),
    [
        pytest.param(cluster(unlisted="C"), "C", id="replaced"),
        pytest.param(cluster(10, unlisted="CI"), "I", id="replaced twice"),
        pytest.param(cluster(10, unlisted="J"), None, id="joined after the waiting card"),
        pytest.param(cluster(8, unlisted="C"), None, id="nobody waits"),
        pytest.param(cluster(unlisted="C", limit=9), None, id="enough slots"),
        pytest.param(cluster(unlisted="C", stopped="I"), None, id="the waiting card is stopped"),
        pytest.param(cluster(stopped="C"), None, id="stopped"),
        pytest.param(replace(cluster(), hosts=A_REMOVED), None, id="host removed"),
        pytest.param(replace(cluster(unlisted="C"), unreadable=UNREADABLE), None, id="unreadable"),
    ],
)
def test_only_a_card_that_is_gone_yields_its_slot(snapshot: ClusterSnapshot, forgotten: str | None) -> None:
    assert observe(Vacancies("b"), snapshot) == forgotten
    assert observe(Vacancies("a"), snapshot) is None


def test_a_card_that_returns_starts_the_count_again() -> None:
    vacancies = Vacancies("b")
    assert observe(vacancies, cluster(unlisted="C"), GONE_AFTER_CYCLES - 1) is None
    assert vacancies.observe(cluster()) is None
    assert observe(vacancies, cluster(unlisted="C")) == "C"


@pytest.mark.parametrize(("limit", "idle"), [(8, "IJ"), (9, "J"), (64, "")])
def test_a_card_without_a_slot_raises_a_critical_alarm(limit: int, idle: str) -> None:
    alarms = card_alarms(cluster(10, limit=limit), [])
    assert [(alarm.severity, alarm.name, alarm.subject) for alarm in alarms] == [
        ("critical", "card-without-slot", serial) for serial in idle
    ]
