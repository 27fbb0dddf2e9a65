"""Member probes, strikes and the learner and even-voter timers."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from akv.etcd import etcd_pb2 as pb

from controlplane.cluster.etcd.connection import probe_member
from controlplane.cluster.membership.observer import (
    EvenVotersTimer,
    LearnerTimer,
    StrikeCounter,
    observe,
    quorum_view,
)
from controlplane.cluster.membership.planner import JoinRequest, MemberView
from controlplane.model.cards import ClusterSnapshot, HostRecord
from controlplane.store.errors import StoreError, StoreUnavailable
from controlplane.store.membership import Member
from controlplane.store.membership_records import JoinRecord
from tests.support.manual_clock import ManualClock


def member(number: int, *, learner: bool = True, ready: bool = False) -> MemberView:
    return MemberView(number, f"h{number}", f"http://h{number}:2380", learner, ready, ready)


def test_strikes_are_consecutive_and_dropped_with_the_member() -> None:
    strikes = StrikeCounter()
    for responsive in ({1: False, 2: False}, {1: False, 2: True}, {1: False, 2: False}):
        strikes.update(responsive)
    assert (strikes.count(1), strikes.count(2)) == (3, 1)
    strikes.update({2: False})
    assert (strikes.count(1), strikes.count(2)) == (0, 2)


def test_learner_timer_resets_when_the_learner_is_ready() -> None:
    clock = ManualClock(100.0)
    timer = LearnerTimer(10.0, clock)
    late = [m.member_id for m in timer.update((member(1), member(2))) if m.overdue]
    assert late == []
    clock.now += 9.9
    assert not any(m.overdue for m in timer.update((member(1), member(2, ready=True))))
    clock.now += 0.1
    assert [m.member_id for m in timer.update((member(1), member(2))) if m.overdue] == [1]
    clock.now += 9.9
    assert [m.member_id for m in timer.update((member(1), member(2))) if m.overdue] == [1]
    clock.now += 0.1
    assert [m.member_id for m in timer.update((member(1), member(2))) if m.overdue] == [1, 2]


@pytest.mark.parametrize(
    ("responsive", "caught_up", "overdue"),
    [(True, True, False), (True, False, True), (False, True, True), (False, False, True)],
)
def test_learner_is_ready_when_responsive_and_caught_up(
    responsive: bool, caught_up: bool, overdue: bool
) -> None:
    clock = ManualClock(100.0)
    timer = LearnerTimer(10.0, clock)
    learner = replace(member(1), responsive=responsive, caught_up=caught_up)
    timer.update((learner,))
    clock.now += 10.0
    (updated,) = timer.update((learner,))
    assert updated.overdue is overdue
    assert replace(updated, overdue=False) == learner


def test_learner_timer_resets_when_the_learner_is_added_again() -> None:
    clock = ManualClock(100.0)
    timer = LearnerTimer(10.0, clock)
    timer.update((member(1),))
    timer.update(())
    clock.now += 10.0
    assert not timer.update((member(1),))[0].overdue


def test_voters_are_never_overdue() -> None:
    clock = ManualClock(100.0)
    timer = LearnerTimer(10.0, clock)
    timer.update((member(1, learner=False),))
    clock.now += 100
    assert not timer.update((member(1, learner=False),))[0].overdue


def test_even_voters_timer() -> None:
    clock = ManualClock(100.0)
    timer = EvenVotersTimer(10.0, clock)
    two, three = [member(n, learner=False) for n in (1, 2)], [member(n, learner=False) for n in (1, 2, 3)]
    assert not timer.update(two)
    clock.now += 9.9
    assert not timer.update(two)
    assert not timer.update(three)
    clock.now += 0.1
    assert not timer.update([*two, member(3)]), "the odd count reset the timer, and learners do not count"
    clock.now += 10.0
    assert timer.update(two)


class FakeStatusClient:
    """Fake etcd client with a fixed status or error per endpoint."""

    def __init__(self, **statuses: pb.StatusResponse | StoreError) -> None:
        self.statuses = statuses

    async def call_member(self, endpoint: str, *_: Any) -> pb.StatusResponse:
        response = self.statuses[endpoint.partition(":")[0]]  # like the real client, KeyError if unknown
        if isinstance(response, StoreError):
            raise response
        return response


def status(number: int, *, leader: int = 1, applied: int = 100, raft: int = 100) -> pb.StatusResponse:
    header = pb.ResponseHeader(member_id=number, cluster_id=9)
    return pb.StatusResponse(header=header, leader=leader, raft_index=raft, raft_applied_index=applied)


def listed(number: int, *, learner: bool = False, urls: tuple[str, ...] = ()) -> Member:
    clients = urls or (f"h{number}:2379",)
    return Member(number, f"h{number}", (f"http://h{number}:2380", "http://second:2380"), clients, learner)


async def observe_members(
    strikes: StrikeCounter | None = None, /, **statuses: pb.StatusResponse | StoreError
) -> dict[str, MemberView]:
    members: Any = FakeStatusClient(**statuses)
    views = await observe(members, [listed(1), listed(2), listed(3, learner=True)], strikes)
    return {view.name: view for view in views}


@pytest.mark.parametrize(
    "response",
    [
        StoreUnavailable("timeout"),
        status(7),  # another server at its address
        status(2, leader=0),  # cut off from the quorum
    ],
    ids=["timeout", "another", "no leader"],
)
async def test_failed_foreign_or_leaderless_status_is_unresponsive(response: Any) -> None:
    strikes = StrikeCounter()
    for expected in (1, 2):
        views = await observe_members(strikes, h1=status(1), h2=response, h3=status(3))
        assert [views[name].responsive for name in ("h1", "h2", "h3")] == [True, False, True]
        assert [views[name].strikes for name in ("h1", "h2", "h3")] == [0, expected, 0]
        assert not views["h2"].caught_up
    assert (await observe_members(strikes, h1=status(1), h2=status(2), h3=status(3)))["h2"].strikes == 0


async def test_no_strikes_without_a_counter() -> None:
    views = await observe_members(None, h1=status(1), h2=StoreUnavailable("timeout"), h3=status(3))
    assert [view.strikes for view in views.values()] == [0, 0, 0]
    assert not views["h2"].responsive


@pytest.mark.parametrize(("applied", "caught_up"), [(90, True), (89, False), (0, False), (100, True)])
async def test_learner_is_caught_up_at_90_percent(applied: int, caught_up: bool) -> None:
    """The learner's applied index is compared with the highest Raft index of any member."""
    first, second = status(1, applied=10, raft=100), status(2, applied=5, raft=10)
    views = await observe_members(h1=first, h2=second, h3=status(3, applied=applied, raft=100))
    assert views["h3"].caught_up is caught_up


async def test_view_copies_the_member_fields() -> None:
    views = await observe_members(h1=status(1), h2=status(2), h3=status(3))
    third = views["h3"]
    assert (third.member_id, third.peer_url, third.learner) == (3, "http://h3:2380", True)
    assert not views["h1"].learner
    assert len(await observe(FakeStatusClient(), [])) == 0  # type: ignore[arg-type]


async def test_only_the_first_client_url_is_probed() -> None:
    members: Any = FakeStatusClient(h1=status(1), h2=status(2))
    assert await probe_member(members, Member(4, "", ("http://h4:2380",), (), True)) is None
    assert await probe_member(members, listed(1, urls=("gone:2379", "h1:2379"))) is None, "unknown endpoint"
    found = await probe_member(members, listed(1, urls=("h1:2379", "gone:2379")))
    assert found is not None
    assert found.member_id == 1
    nameless = (await observe(members, [Member(5, "", (), (), True)]))[0]
    assert (nameless.peer_url, nameless.responsive, nameless.started) == ("", False, False)


def test_quorum_view_combines_hosts_members_and_joins() -> None:
    hosts = (
        HostRecord("h1", True, False, {"etcd_peer": "http://h1:2380"}),
        HostRecord("h2", False, False, {"etcd_peer": "http://h2:2380"}),
        HostRecord("h3", True, True, {}),  # another host took over its peer URL
    )
    snapshot = ClusterSnapshot(7, None, (), hosts, (), ())
    nameless = replace(member(3), peer_url="", name="")
    view = quorum_view(snapshot, (member(1), nameless), [JoinRecord("h4", "http://h4:2380", 77)], 5)
    assert view.enabled_hosts == {"h1", "h3"}
    assert view.hosts_by_peer_url == {"http://h1:2380": "h1", "http://h2:2380": "h2"}
    assert view.host_of(nameless) == "", "an empty peer URL matches no host"
    assert view.members == (member(1), nameless)
    assert view.joins == (JoinRequest("h4", "http://h4:2380", 77),)
    assert view.strikes_limit == 5
