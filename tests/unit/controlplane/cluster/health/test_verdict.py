"""Health verdicts: sick needs evidence about the card itself; ambiguous metrics mean unknown."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controlplane.cluster.health.updater import HealthInput, HealthPlan, plan_health
from controlplane.cluster.health.verdict import Verdict, evaluate_health, next_record
from controlplane.cluster.monitoring.metric_sources import HostSample, MetricsSnapshot, PathLoss
from controlplane.cluster.status.card_alarms import card_alarms
from controlplane.model.alarms import LOSS
from controlplane.model.card_check import NO_ANSWER, CardCheck
from controlplane.model.cards import (
    CardRecord,
    ClusterConfig,
    ClusterSnapshot,
    Health,
    HealthRecord,
    HostRecord,
    RegistryEntry,
)
from controlplane.model.nvme import CardPath

ADDRESS = "192.0.2.1"
CARD = CardRecord("storage-1", "xdp0", "L0P0", "nqn.2020-01.x:L0P0", "", (CardPath("tcp", ADDRESS, "4420"),))
UP, DOWN = HostSample({"L0P0": 1.0}), HostSample({"L0P0": 0.0})
UNREACHABLE, EMPTY = HostSample({}, "its exporter is unreachable"), HostSample({})
ODD = HostSample({"L0P0": 0.5})
OTHER = HostSample({"L9P9": 0.0})
HOSTS = ("storage-2", "storage-3", "witness-1")


def write(
    previous: HealthRecord | None, sample: HostSample, now: float, warm: bool = False
) -> HealthRecord | None:
    return next_record(CARD, evaluate_health(CARD, sample), previous, now, warm)


def ping_results(
    lost_by: tuple[str, ...] = (), reached_by: tuple[str, ...] = (), isolated: bool = False
) -> tuple[PathLoss, ...]:
    """Build ping results for the card. Each source also reaches a third host unless `isolated`."""
    views = [PathLoss(host, CARD.host, ADDRESS, 100.0) for host in lost_by]
    views += [PathLoss(host, CARD.host, ADDRESS, 0.0) for host in reached_by]
    other = 100.0 if isolated else 0.0
    return tuple(
        views + [PathLoss(host, "storage-9", "192.0.2.9", other) for host in (*lost_by, *reached_by)]
    )


class Term:
    """Simulates a leader's term for one card and tracks the stored record."""

    def __init__(self, record: HealthRecord | None = None, pinging: tuple[str, ...] = HOSTS) -> None:
        self.record = record
        self.now = 0.0
        self.plan = HealthPlan((), ())
        self.writes = 0
        self.checks: tuple[CardCheck, ...] = ()
        self._pinging = frozenset(pinging)

    def cycle(self, sample: HostSample, loss: tuple[PathLoss, ...] = (), warm: bool = False) -> Health | None:
        self.now += 1
        written = (self.record,) if self.record is not None else ()
        metrics = MetricsSnapshot({CARD.host: sample}, loss)
        inputs = HealthInput(
            (CARD,), written, metrics, self.now, warm, pinging=self._pinging, checks=self.checks
        )
        self.plan = plan_health(inputs, self.plan.state)
        if self.plan.put:
            self.record = self.plan.put[0]
            self.writes += 1
        return self.record.health_xdp if self.record is not None else None


def test_verdicts() -> None:
    assert evaluate_health(CARD, UP).health is Health.HEALTHY
    assert evaluate_health(CARD, DOWN).health is Health.SICK
    for unclear in (UNREACHABLE, EMPTY, ODD, OTHER):
        assert evaluate_health(CARD, unclear).health is Health.UNKNOWN


def test_card_that_stops_answering_its_host_is_unknown_unless_it_is_sick() -> None:
    term = Term()
    check = CardCheck(CARD.host, CARD.device, CARD.xdp_serial, CARD.nqn, "unchecked", "serial not verified")
    term.checks = (check,)
    assert [term.cycle(UP) for _ in range(3)] == [Health.HEALTHY] * 3
    term.checks = (replace(check, text=f"{NO_ANSWER}: timeout"),)
    assert [term.cycle(UP) for _ in range(2)] == [Health.HEALTHY, Health.UNKNOWN]
    assert term.record is not None
    assert term.record.last_known is Health.HEALTHY
    assert term.cycle(DOWN) is Health.SICK


def test_since_moves_with_the_health_only_and_last_known_survives_unknown() -> None:
    healthy = write(None, UP, 10)
    assert healthy is not None
    assert write(healthy, UP, 20) is None
    unknown = write(healthy, UNREACHABLE, 30)
    assert unknown is not None
    assert (unknown.health_xdp, unknown.last_known, unknown.since) == (Health.UNKNOWN, Health.HEALTHY, 30)
    still = write(unknown, EMPTY, 40)
    assert still is not None
    assert (still.since, still.reason != unknown.reason) == (30, True)
    sick = write(still, DOWN, 50)
    assert sick is not None
    assert (sick.health_xdp, sick.last_known, sick.since) == (Health.SICK, Health.SICK, 50)


def test_warm_up_writes_healthy_only() -> None:
    assert write(None, DOWN, 1, warm=True) is None
    assert write(None, UNREACHABLE, 1, warm=True) is None
    assert write(None, UP, 1, warm=True) is not None


def test_record_with_another_serial_is_ignored() -> None:
    down = write(None, DOWN, 1)
    assert down is not None
    fresh = write(replace(down, xdp_serial="L7P7"), UNREACHABLE, 9)
    assert fresh is not None
    assert (fresh.xdp_serial, fresh.last_known) == ("L0P0", Health.UNKNOWN)


def test_health_of_a_gone_card_is_deleted_but_not_of_an_unreadable_one() -> None:
    record = write(None, UP, 1)
    assert record is not None
    inputs = HealthInput((), (record,), MetricsSnapshot(), 2)
    assert plan_health(inputs, {}).delete == (("storage-1", "xdp0"),)
    assert plan_health(replace(inputs, unreadable=frozenset({("storage-1", "xdp0")})), {}).delete == ()


def test_unmonitored_host_keeps_its_health() -> None:
    assert plan_health(HealthInput((CARD,), (), MetricsSnapshot(), 1), {}).put == ()


def test_loss_confirmed_by_two_hosts_makes_the_card_sick() -> None:
    term = Term()
    assert term.cycle(UP) is Health.HEALTHY
    assert term.cycle(UP, ping_results(lost_by=("storage-2", "witness-1"))) is Health.SICK
    assert term.record is not None
    assert term.record.reason.startswith("packet loss: storage-2, witness-1 cannot reach")
    snapshot = ClusterSnapshot(
        revision=1,
        config=ClusterConfig("kv", 0, "uuid"),
        registry=(RegistryEntry(CARD.xdp_serial, CARD.nqn, "", 1),),
        hosts=(HostRecord(CARD.host, True, False),),
        cards=(CARD,),
        health=(term.record,),
    )
    [alarm] = card_alarms(snapshot, [])
    assert "ICMP" in alarm.text
    assert "ICMP" in alarm.remedy
    assert term.cycle(UP, ping_results(reached_by=HOSTS)) is Health.HEALTHY


@pytest.mark.parametrize(
    ("loss", "expected"),
    [
        (ping_results(lost_by=("storage-2",)), "one host alone"),
        (ping_results(lost_by=("storage-2", "storage-3"), reached_by=("witness-1",)), "witness-1 reaches it"),
        (
            ping_results(lost_by=("storage-2", "storage-3"), isolated=True),
            "storage-2, storage-3 reach no other host",
        ),
    ],
)
def test_unconfirmed_loss_is_only_reported(loss: tuple[PathLoss, ...], expected: str) -> None:
    term = Term()
    term.cycle(UP)
    assert term.cycle(UP, loss) is Health.HEALTHY
    assert expected in term.plan.notes["L0P0"]
    term.cycle(UP)
    assert not term.plan.notes


def test_card_is_lost_only_when_all_its_paths_are() -> None:
    second = CardPath("tcp", "2001:db8::1", "4420")
    card = replace(CARD, paths=(*CARD.paths, second))
    lost = ping_results(lost_by=("storage-2", "storage-3"))
    for percent, health in ((None, Health.HEALTHY), (0.0, Health.HEALTHY), (100.0, Health.SICK)):
        others = tuple(
            PathLoss(host, CARD.host, second.traddr, percent)
            for host in ("storage-2", "storage-3")
            if percent is not None
        )
        inputs = HealthInput((card,), (), MetricsSnapshot({CARD.host: UP}, lost + others), 1)
        assert plan_health(inputs, {}).put[0].health_xdp is health


def test_cards_own_host_and_pings_to_itself_do_not_count() -> None:
    own = (
        PathLoss(CARD.host, CARD.host, ADDRESS, 100.0),
        PathLoss("storage-2", CARD.host, ADDRESS, 100.0),
        PathLoss("storage-2", "storage-2", "192.0.2.2", 0.0),
        PathLoss(CARD.host, "storage-2", "192.0.2.2", 0.0),
    )
    assert Term().cycle(UP, own) is Health.HEALTHY


def test_hosts_that_are_split_into_halves_make_no_card_sick() -> None:
    halves = ({"a", "b"}, {"c", "d"})
    numbers = {name: f"192.0.2.{number}" for number, name in enumerate("abcd", start=1)}
    half = {name: members for members in halves for name in members}
    loss = tuple(
        PathLoss(one, other, numbers[other], 0.0 if other in half[one] else 100.0)
        for one in numbers
        for other in numbers
        if one != other
    )
    cards = tuple(
        CardRecord(name, "xdp0", f"S-{name}", "nqn.x", "", (CardPath("tcp", address, "4420"),))
        for name, address in numbers.items()
    )
    samples = {name: HostSample({f"S-{name}": 1.0}) for name in numbers}
    plan = plan_health(
        HealthInput(cards, (), MetricsSnapshot(samples, loss), 1, pinging=frozenset(numbers)), {}
    )
    assert {record.health_xdp for record in plan.put} == {Health.HEALTHY}
    assert len(plan.notes) == 4


def test_missing_ping_metrics_do_not_end_a_packet_loss_verdict() -> None:
    term = Term()
    lost = ping_results(lost_by=("storage-2", "storage-3"))
    assert term.cycle(UP, lost) is Health.SICK
    assert [term.cycle(UP) for _ in range(3)] == [Health.SICK, Health.UNKNOWN, Health.UNKNOWN]
    assert term.record is not None
    assert term.record.last_known is Health.SICK
    assert term.cycle(UP, ping_results(reached_by=("storage-2",))) is Health.HEALTHY


def test_new_leader_knows_from_the_record_that_a_card_was_lost() -> None:
    term = Term()
    term.cycle(UP, ping_results(lost_by=("storage-2", "storage-3")))
    next_term = Term(term.record)
    assert next_term.cycle(UP, warm=True) is Health.SICK
    assert next_term.cycle(UP, ping_results(reached_by=("storage-2",)), warm=True) is Health.HEALTHY


def test_new_leader_knows_from_an_unknown_record_that_the_card_was_lost_before() -> None:
    term = Term()
    for loss in (ping_results(lost_by=("storage-2", "storage-3")), (), ()):
        term.cycle(UP, loss)
    next_term = Term(term.record)
    assert [next_term.cycle(UP) for _ in range(3)] == [Health.UNKNOWN] * 3
    assert next_term.writes == 0
    assert next_term.cycle(UP, ping_results(reached_by=("storage-2",))) is Health.HEALTHY


def test_without_any_ping_exporter_the_storage_service_alone_decides() -> None:
    term = Term(pinging=())
    term.cycle(UP, ping_results(lost_by=("storage-2", "storage-3")))
    assert term.cycle(UP) is Health.HEALTHY


def test_confirmed_loss_makes_a_card_sick_without_its_exporter() -> None:
    assert Term().cycle(UNREACHABLE, ping_results(lost_by=("storage-2", "storage-3"))) is Health.SICK


def test_changing_reporters_cause_no_rewrite() -> None:
    term = Term()
    term.cycle(UP, ping_results(lost_by=("storage-2", "storage-3")))
    for hosts in (HOSTS, HOSTS[:2], HOSTS[1:], HOSTS):
        term.cycle(UP, ping_results(lost_by=hosts))
    assert term.writes == 1


SAMPLES = st.sampled_from([UP, DOWN, UNREACHABLE, EMPTY, ODD, OTHER])
LOSSES = st.lists(
    st.builds(
        PathLoss,
        st.sampled_from((CARD.host, *HOSTS)),
        st.sampled_from((CARD.host, *HOSTS)),
        st.sampled_from((ADDRESS, "192.0.2.2", "192.0.2.3")),
        st.sampled_from((0.0, 24.9, 25.0, 49.9, 50.0, 100.0)),
    ),
    max_size=8,
).map(tuple)


def evidence_against(sample: HostSample, loss: tuple[PathLoss, ...]) -> bool:
    """Independent oracle: return True if the metrics could justify a sick verdict."""
    if sample is DOWN:
        return True
    to_card = [
        view for view in loss if view.address == ADDRESS and view.source not in {CARD.host, view.destination}
    ]
    losing = {view.source for view in to_card if view.percent >= 50}
    return len(losing) >= 2


@given(st.lists(st.tuples(SAMPLES, LOSSES, st.booleans()), max_size=40))
def test_sick_is_written_only_on_current_evidence(
    history: list[tuple[HostSample, tuple[PathLoss, ...], bool]],
) -> None:
    term = Term()
    for sample, loss, warm in history:
        writes = term.writes
        health = term.cycle(sample, loss, warm)
        if term.writes > writes and health is Health.SICK:
            assert evidence_against(sample, loss)
            assert not warm


@given(st.lists(st.tuples(SAMPLES.filter(lambda sample: sample is not DOWN), st.booleans()), max_size=40))
def test_missing_data_never_make_a_card_sick(history: list[tuple[HostSample, bool]]) -> None:
    term = Term()
    for sample, warm in history:
        assert term.cycle(sample, (), warm) is not Health.SICK


@given(SAMPLES, st.booleans(), st.integers(1, 60))
def test_constant_input_is_written_at_most_once(sample: HostSample, warm: bool, cycles: int) -> None:
    term = Term()
    for _ in range(cycles):
        term.cycle(sample, (), warm)
    assert term.writes <= 1


def test_verdict_kind_prefers_cause_over_reason() -> None:
    assert Verdict(Health.SICK, "a", LOSS).kind == Verdict(Health.SICK, "b", LOSS).kind
    assert Verdict(Health.SICK, "a").kind != Verdict(Health.SICK, "b").kind


@pytest.mark.parametrize("sample", [UP, DOWN], ids=["running", "waiting for the drive"])
def test_a_drive_error_is_the_reason(sample: HostSample) -> None:
    verdict = evaluate_health(CARD, replace(sample, drive_errors={"L0P0": "/dev/b: missing"}))
    assert verdict == Verdict(Health.SICK, "drive failed: /dev/b: missing")
