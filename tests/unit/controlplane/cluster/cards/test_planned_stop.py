"""The rules of a planned stop, on hosts a, b and c with the cards A, B and C."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import pytest

from akv.v1 import cache_pb2 as pb
from controlplane.cluster.cards.planned_stop import (
    RETURN_SECONDS,
    STOP_EXPECTED_SECONDS,
    STOP_WITHIN_SECONDS,
    CardReadiness,
    StopTracker,
    drain_status,
    start_drain,
    stranded,
    undo_drain,
)
from controlplane.model.cards import (
    CardRecord,
    ClusterSnapshot,
    Health,
    HealthRecord,
    HostRecord,
    RegistryEntry,
)
from controlplane.model.nvme import CardPath

SECONDS = 120
OVERDUE = SECONDS + STOP_WITHIN_SECONDS
BUSY = pb.ReportSummary(complete=True, gateways=2, busy_gateways=1)


def cluster(serials: str = "ABC", sick: str = "") -> ClusterSnapshot:
    paths = (CardPath("tcp", "127.0.0.1", "4420"),)
    return ClusterSnapshot(
        revision=1,
        config=None,
        registry=tuple(RegistryEntry(s, f"nqn.{s}", "", number) for number, s in enumerate(serials, 1)),
        hosts=tuple(HostRecord(s.lower(), True, False) for s in serials),
        cards=tuple(CardRecord(s.lower(), "xdp0", s, f"nqn.{s}", "", paths) for s in serials),
        health=tuple(HealthRecord(s.lower(), "xdp0", s, Health.SICK, Health.SICK, 0, "down") for s in sick),
    )


def written(snapshot: ClusterSnapshot, entries: Iterable[RegistryEntry]) -> ClusterSnapshot:
    registry = {entry.serial: entry for entry in (*snapshot.registry, *entries)}
    return replace(snapshot, registry=tuple(registry.values()), revision=snapshot.revision + 1)


def planned(snapshot: ClusterSnapshot, hosts: str = "a") -> ClusterSnapshot:
    for host in hosts:
        snapshot = written(snapshot, start_drain(snapshot, BUSY, host, SECONDS))
    return snapshot


def by_operator(snapshot: ClusterSnapshot) -> ClusterSnapshot:
    return written(snapshot, [replace(snapshot.registry[0], draining=True, planned_stop=None)])


def faults(serial: str, **gateways: int) -> pb.ReportSummary:
    return pb.ReportSummary(gateways=2, card_faults={serial: pb.CardFaultSummary(gateways=gateways)})


A_IN_SERVICE = [cluster().registry[0]]
COPYING = {"A": pb.DrainSummary(gateways=1, progress=pb.DrainProgress(copies_pending=1))}


def test_a_drain_and_its_undo_touch_only_their_host() -> None:
    snapshot = planned(cluster(), "ab")
    assert [entry.draining for entry in snapshot.registry] == [True, True, False]
    assert undo_drain(snapshot, "a") == A_IN_SERVICE


@pytest.mark.parametrize(
    ("snapshot", "reports", "state"),
    [
        pytest.param(cluster(), BUSY, "DRAINING", id="busy"),
        pytest.param(by_operator(cluster()), BUSY, "DRAINING", id="operator's drain"),
        pytest.param(cluster(), pb.ReportSummary(), "DRAINING", id="unknown is not idle"),
        pytest.param(cluster(), pb.ReportSummary(complete=True, drains=COPYING), "DRAINING", id="copying"),
        pytest.param(cluster(), pb.ReportSummary(complete=True, gateways=2), "IDLE", id="idle"),
        pytest.param(cluster(sick="A"), BUSY, "NO_CARDS", id="own card sick"),
        pytest.param(cluster("A"), BUSY, "NO_RECEIVER", id="single host"),
        pytest.param(cluster(sick="BC"), BUSY, "NO_RECEIVER", id="others sick"),
        pytest.param(cluster("AB"), faults("B", unreachable=2), "NO_RECEIVER", id="other host down"),
        pytest.param(cluster("AB"), faults("B", unreachable=1), "DRAINING", id="one gateway cut off"),
        pytest.param(cluster("AB"), faults("B", saturated=2), "DRAINING", id="receiver saturated"),
    ],
)
def test_state(snapshot: ClusterSnapshot, reports: pb.ReportSummary, state: str) -> None:
    status = drain_status(written(snapshot, start_drain(snapshot, reports, "a", SECONDS)), reports, "a")
    assert pb.HostDrainState.Name(status.state) == f"HOST_DRAIN_STATE_{state}"
    assert list(status.serials) == (["A"] if state in {"DRAINING", "IDLE"} else [])


def test_a_planned_drain_ends_when_the_other_cards_fail() -> None:
    snapshot = planned(cluster("AB"))
    assert stranded(snapshot, BUSY, "a") == []
    assert stranded(snapshot, faults("B", unreachable=2), "a") == A_IN_SERVICE
    assert stranded(replace(snapshot, health=cluster(sick="B").health), BUSY, "a") == A_IN_SERVICE
    assert stranded(by_operator(snapshot), faults("B", unreachable=2), "a") == []


def test_nobody_waits_when_all_hosts_stop() -> None:
    snapshot = planned(cluster(), "abc")
    assert snapshot.registry == cluster().registry
    assert {drain_status(snapshot, BUSY, host).state for host in "abc"} == {pb.HOST_DRAIN_STATE_NOT_DRAINING}


def test_a_host_that_its_operator_drained_does_not_wait_for_hosts_that_have_stopped() -> None:
    snapshot = planned(by_operator(cluster("AB")), "ab")
    assert drain_status(snapshot, faults("B", refused=2), "a").state == pb.HOST_DRAIN_STATE_NO_RECEIVER


@pytest.mark.parametrize(
    "snapshot", [planned(by_operator(cluster())), by_operator(planned(cluster()))], ids=["before", "during"]
)
def test_an_operators_drain_is_never_undone(snapshot: ClusterSnapshot) -> None:
    tracker = StopTracker("a", snapshot.revision)
    assert not tracker.finished(snapshot, {"A"}, 0)
    assert not tracker.finished(snapshot, {"A"}, OVERDUE)
    assert not undo_drain(snapshot, "a")
    assert planned(snapshot, "abc").registry[0].drained_by_operator


def test_a_restarted_host_ends_its_drain_once_the_card_runs() -> None:
    snapshot = planned(cluster(), "ab")
    assert not StopTracker("a", snapshot.revision).finished(snapshot, set(), 0)
    assert StopTracker("a", snapshot.revision).finished(snapshot, {"A"}, 0) == A_IN_SERVICE


def test_a_restart_of_the_card_alone_ends_the_drain_but_a_failed_listing_does_not() -> None:
    tracker = StopTracker("a", cluster().revision)
    snapshot = planned(cluster())
    for running in (["A"], None, ["A"], []):
        assert not tracker.finished(snapshot, running, 0)
    assert tracker.finished(snapshot, ["A"], 0) == A_IN_SERVICE
    assert not tracker.finished(planned(snapshot), ["A"], 0)


@pytest.mark.parametrize("host", "ab")
def test_the_host_that_began_a_drain_notices_a_restart_before_its_first_look(host: str) -> None:
    tracker = StopTracker(host, cluster().revision)
    tracker.began(start_drain(cluster(), BUSY, "a", SECONDS), 100)
    assert not tracker.finished(cluster(), {"A"}, 101)  # an older snapshot
    snapshot = planned(cluster())
    assert tracker.watched(snapshot) == {"A"}
    assert not tracker.finished(snapshot, {"A"}, 106, {"A": 6.5})
    assert tracker.finished(snapshot, {"A"}, 106, {"A": 5.5}) == A_IN_SERVICE


def test_the_cards_host_notices_a_quick_restart_too_and_other_hosts_do_not_look() -> None:
    snapshot = planned(cluster())
    assert not StopTracker("c", cluster().revision).watched(snapshot)
    tracker = StopTracker("a", cluster().revision)
    assert tracker.watched(snapshot) == {"A"}
    assert not tracker.finished(snapshot, {"A"}, 100, {"A": 1})
    assert tracker.finished(snapshot, {"A"}, 110, {"A": 1}) == A_IN_SERVICE


@pytest.mark.parametrize(("host", "running", "expected"), [("a", "A", ["A"]), ("a", "", []), ("b", "B", [])])
def test_a_drain_without_a_stop_raises_an_alarm(host: str, running: str, expected: list[str]) -> None:
    tracker = StopTracker(host, cluster().revision)
    tracker.finished(planned(cluster()), set(running), 0)
    late = SECONDS + STOP_EXPECTED_SECONDS
    assert not tracker.alarms(late - 1)
    assert [alarm.subject for alarm in tracker.alarms(late)] == expected
    tracker.finished(cluster(), set(running), late)
    assert not tracker.alarms(late)


@pytest.mark.parametrize("host", "ab")
def test_any_host_ends_an_overdue_drain_unless_it_was_renewed(host: str) -> None:
    tracker = StopTracker(host, cluster().revision)
    snapshot = planned(cluster())
    running = {host.upper()}
    assert not tracker.finished(snapshot, running, 0)
    assert not tracker.finished(snapshot, running, OVERDUE - 1)
    assert tracker.finished(snapshot, running, OVERDUE) == A_IN_SERVICE
    assert not tracker.finished(planned(snapshot), running, OVERDUE)


def test_a_host_is_ready_once_the_gateways_use_its_card_and_then_stays_ready() -> None:
    readiness = CardReadiness("a")
    readiness.update(planned(cluster()), BUSY, set(), 0)
    for snapshot, reports in (
        (cluster(sick="A"), BUSY),
        (cluster(), pb.ReportSummary(drains=COPYING)),
        (cluster(), faults("A", unreachable=1)),
    ):
        readiness.update(snapshot, reports, {"A"}, 300)  # after a long rebuild of its index
        assert readiness.not_ready
    for snapshot in (cluster(), planned(cluster()), cluster(sick="A")):
        readiness.update(snapshot, BUSY, {"A"}, 301)
        assert readiness.not_ready is None


@pytest.mark.parametrize(
    ("snapshot", "seconds"), [(cluster(sick="A"), RETURN_SECONDS), (by_operator(cluster()), 0)]
)
def test_a_broken_or_drained_card_does_not_block_a_rollout(snapshot: ClusterSnapshot, seconds: float) -> None:
    readiness = CardReadiness("a")
    for now in (0, seconds):
        readiness.update(snapshot, BUSY, {"A"}, now)
    assert readiness.not_ready is None


@pytest.mark.parametrize(("running", "ready"), [({"B"}, True), (set(), False)])
def test_a_card_that_was_merged_into_another_does_not_block_a_rollout(running: set[str], ready: bool) -> None:
    snapshot = replace(planned(cluster()), cards=(replace(cluster().cards[1], host="a"),))
    readiness = CardReadiness("a")
    readiness.update(snapshot, BUSY, running, 0)
    assert readiness.not_ready
    readiness.update(snapshot, BUSY, running, RETURN_SECONDS)
    assert (readiness.not_ready is None) == ready
