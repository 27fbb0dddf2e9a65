"""The membership planner against a model of etcd: it converges, keeps voters odd and never loses quorum."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from controlplane.cluster.membership.planner import (
    AddLearner,
    Hold,
    JoinRequest,
    MemberView,
    Promote,
    QuorumView,
    Remove,
    Step,
    finished_joins,
    plan_step,
)

ACTIONS = ["disable", "join", "stop", "revive", "wait", "even", "step", "step"]
HOSTS = tuple(f"host-{number}" for number in range(1, 8))


def url(host: str) -> str:
    return f"http://{host}:2380"


@dataclass
class FakeEtcd:
    """Model of etcd 3.5's membership rules."""

    enabled: set[str]
    joins: list[JoinRequest]
    members: list[MemberView]
    max_learners: int = 1
    next_id: int = 100
    unresponsive: set[str] = field(default_factory=set)
    ran: set[int] = field(default_factory=set)
    late: bool = False
    even_voters_expired: bool = False

    def view(self) -> QuorumView:
        return QuorumView(
            members=tuple(self._observe(member) for member in self.members),
            hosts_by_peer_url={url(host): host for host in HOSTS},
            enabled_hosts=frozenset(self.enabled),
            joins=tuple(self.joins),
            max_learners=self.max_learners,
            leader_host=self._leader(),
            even_voters_expired=self.even_voters_expired and self.voters() % 2 == 0,
        )

    def _leader(self) -> str:
        """Return the host of any responsive voter."""
        observed = (self._observe(member) for member in self.members)
        return next((m.name for m in observed if m.responsive and not m.learner), "")

    def _observe(self, member: MemberView) -> MemberView:
        host = member.peer_url.removeprefix("http://").removesuffix(":2380")
        down = host in self.unresponsive
        if not down:
            self.ran.add(member.member_id)
        return replace(
            member,
            name=host if member.member_id in self.ran else "",
            responsive=not down,
            caught_up=member.learner and not down,
            strikes=3 if down else 0,
            overdue=self.late and member.learner and down,
        )

    def apply(self, step: Step) -> None:
        if isinstance(step, AddLearner):
            assert sum(m.learner for m in self.members) < self.max_learners
            assert url(step.host) not in {m.peer_url for m in self.members}
            if any(not m.learner and not m.responsive for m in self.view().members):
                return  # etcd: "unhealthy cluster"
            self.members.append(MemberView(self.next_id, "", step.peer_url, True, False))
            self.next_id += 1
        elif isinstance(step, Promote):
            self.members = [
                replace(m, learner=m.learner and m.member_id != step.member_id) for m in self.members
            ]
        elif isinstance(step, Remove):
            self.members = [m for m in self.members if m.member_id != step.member_id]
        done = finished_joins(self.view())
        self.joins = [join for join in self.joins if join.host not in done]

    def has_quorum(self) -> bool:
        voters = [m for m in self.view().members if not m.learner]
        return sum(m.responsive for m in voters) > len(voters) // 2

    def voters(self) -> int:
        return sum(not m.learner for m in self.members)


def grown(hosts: int, max_learners: int = 1) -> FakeEtcd:
    etcd = FakeEtcd(
        enabled=set(HOSTS[:hosts]),
        joins=[JoinRequest(host, url(host)) for host in HOSTS[1:hosts]],
        members=[MemberView(1, HOSTS[0], url(HOSTS[0]), False, True)],
        max_learners=max_learners,
    )
    settle(etcd)
    return etcd


def settle(etcd: FakeEtcd, limit: int = 60) -> str:
    for _ in range(limit):
        step = plan_step(etcd.view())
        if isinstance(step, Hold):
            return step.reason or ""
        before = etcd.has_quorum()
        etcd.apply(step)
        assert etcd.has_quorum() or not before, f"{step} cost the quorum"
    raise AssertionError("the planner does not converge")


@given(st.integers(1, 7), st.integers(1, 2))
def test_growing_cluster_ends_with_an_odd_number_of_voters(hosts: int, max_learners: int) -> None:
    etcd = grown(hosts, max_learners)
    assert etcd.voters() == (hosts if hosts % 2 else hosts - 1)
    assert len(etcd.members) == hosts
    assert not etcd.joins


def test_second_host_stays_a_learner_until_a_third_joins() -> None:
    etcd = grown(2)
    assert [m.learner for m in etcd.members] == [False, True]
    etcd.enabled.add(HOSTS[2])
    etcd.joins.append(JoinRequest(HOSTS[2], url(HOSTS[2])))
    assert isinstance(plan_step(etcd.view()), Promote)
    settle(etcd)
    assert etcd.voters() == 3


def test_with_two_learners_allowed_promotion_waits_for_the_third_host() -> None:
    etcd = grown(2, max_learners=2)
    etcd.enabled.add(HOSTS[2])
    etcd.joins.append(JoinRequest(HOSTS[2], url(HOSTS[2])))
    step = plan_step(etcd.view())
    assert step == AddLearner(HOSTS[2], url(HOSTS[2]))
    etcd.apply(step)
    etcd.unresponsive.add(HOSTS[2])
    assert isinstance(plan_step(etcd.view()), Hold)
    etcd.unresponsive.clear()
    assert isinstance(plan_step(etcd.view()), Promote)


def test_lost_member_is_removed_before_its_host_is_added_again() -> None:
    etcd = grown(3)
    lost = next(m for m in etcd.members if m.peer_url == url(HOSTS[1]))
    etcd.unresponsive.add(HOSTS[1])
    etcd.joins.append(JoinRequest(HOSTS[1], url(HOSTS[1]), replaces=lost.member_id))
    step = plan_step(etcd.view())
    assert isinstance(step, Remove)
    assert step.member_id == lost.member_id
    etcd.apply(step)
    step = plan_step(etcd.view())
    assert step == AddLearner(HOSTS[1], url(HOSTS[1]))
    etcd.apply(step)
    etcd.unresponsive.clear()
    settle(etcd)
    assert etcd.voters() == 3


def test_responsive_member_is_not_replaced() -> None:
    etcd = grown(3)
    present = next(m for m in etcd.members if m.peer_url == url(HOSTS[1]))
    etcd.joins.append(JoinRequest(HOSTS[1], url(HOSTS[1]), replaces=present.member_id))
    step = plan_step(etcd.view())
    assert isinstance(step, Hold)
    assert "its current member is responsive" in str(step.reason)


def test_unresponsive_voter_is_kept_unless_a_learner_can_replace_it() -> None:
    etcd = grown(3)
    etcd.unresponsive.add(HOSTS[2])
    assert isinstance(plan_step(etcd.view()), Hold)
    etcd = grown(4)
    etcd.unresponsive.add(HOSTS[2])
    settle(etcd)
    voters = {m.peer_url for m in etcd.members if not m.learner}
    assert voters == {url(HOSTS[0]), url(HOSTS[1]), url(HOSTS[3])}


def test_unresponsive_voter_is_removed_before_a_waiting_host_is_added() -> None:
    etcd = grown(3)
    etcd.unresponsive.add(HOSTS[2])
    request_join(etcd, HOSTS[3])
    assert isinstance(plan_step(etcd.view()), Remove)
    settle(etcd)
    assert {m.peer_url for m in etcd.members if not m.learner} == {url(h) for h in (*HOSTS[:2], HOSTS[3])}


def test_unresponsive_voter_is_removed_only_after_its_strikes() -> None:
    etcd = grown(4)
    etcd.unresponsive.add(HOSTS[2])
    view = etcd.view()
    early = replace(view, members=tuple(replace(m, strikes=min(m.strikes, 2)) for m in view.members))
    assert isinstance(plan_step(early), Hold)
    assert isinstance(plan_step(view), Remove)


@pytest.mark.parametrize(
    ("hosts", "unresponsive", "left"), [(3, 1, 3), (5, 1, 5), (5, 2, 3), (7, 2, 5), (7, 3, 5)]
)
def test_unresponsive_voters_are_removed_if_that_improves_fault_tolerance(
    hosts: int, unresponsive: int, left: int
) -> None:
    etcd = grown(hosts)
    etcd.unresponsive = set(HOSTS[hosts - unresponsive : hosts])
    settle(etcd)
    assert etcd.voters() == left


def test_unstarted_learner_is_removed_and_its_request_withdrawn() -> None:
    etcd = grown(3)
    etcd.unresponsive.add(HOSTS[3])
    request_join(etcd, HOSTS[3])
    etcd.apply(plan_step(etcd.view()))
    request_join(etcd, HOSTS[4])
    assert "still a learner" in hold(etcd.view())
    step = plan_step(overdue(etcd.view()))
    assert isinstance(step, Remove)
    assert (step.host, step.withdraws_join) == (HOSTS[3], True)
    assert "never started" in step.reason
    etcd.apply(step)
    etcd.joins = [join for join in etcd.joins if join.host != HOSTS[3]]
    assert plan_step(etcd.view()) == AddLearner(HOSTS[4], url(HOSTS[4]))


def test_lagging_learner_is_removed() -> None:
    view = overdue(grown(2).view())
    behind = tuple(replace(m, caught_up=False) if m.learner else m for m in view.members)
    step = plan_step(replace(view, members=behind))
    assert isinstance(step, Remove)
    assert "did not catch up" in step.reason


def test_unresponsive_learner_is_kept_until_another_host_waits() -> None:
    etcd = grown(2)
    etcd.unresponsive.add(HOSTS[1])
    assert "no other host is waiting" in hold(overdue(etcd.view()))
    request_join(etcd, HOSTS[2])
    assert isinstance(plan_step(overdue(etcd.view())), Remove)


def test_unreachable_joiner_is_ignored() -> None:
    etcd = grown(2)
    request_join(etcd, HOSTS[2])
    view = etcd.view()
    unreachable = replace(view, joins=tuple(replace(join, alive=False) for join in view.joins))
    assert "its service is unreachable" in hold(unreachable), "and the second stays a learner"


def test_host_that_moved_is_removed_at_its_old_url_and_added_at_the_new_one() -> None:
    etcd = grown(3)
    moved, new_url = HOSTS[1], "http://elsewhere:2380"
    old = next(m for m in etcd.members if m.peer_url == url(moved))
    etcd.joins.append(JoinRequest(moved, new_url, replaces=old.member_id))
    etcd.unresponsive.add(moved)
    step = plan_step(etcd.view())
    assert isinstance(step, Remove)
    assert step.member_id == old.member_id
    etcd.apply(step)
    assert plan_step(etcd.view()) == AddLearner(moved, new_url)


def test_replacement_request_is_dropped_if_the_old_member_responds() -> None:
    etcd = grown(3)
    old = next(m for m in etcd.members if m.peer_url == url(HOSTS[1]))
    etcd.joins.append(JoinRequest(HOSTS[1], "http://elsewhere:2380", replaces=old.member_id))
    assert finished_joins(etcd.view()) == (HOSTS[1],)


def request_join(etcd: FakeEtcd, host: str) -> None:
    etcd.enabled.add(host)
    etcd.joins.append(JoinRequest(host, url(host)))


def overdue(view: QuorumView) -> QuorumView:
    return replace(view, members=tuple(replace(m, overdue=m.learner) for m in view.members))


def hold(view: QuorumView) -> str:
    step = plan_step(view)
    assert isinstance(step, Hold), step
    return step.reason or ""


def test_last_voter_is_never_removed() -> None:
    etcd = grown(1)
    etcd.enabled.clear()
    assert "quorum would be lost" in settle(etcd)
    assert etcd.voters() == 1


def test_learner_takes_over_from_a_disabled_only_voter() -> None:
    etcd = grown(2)
    etcd.enabled.discard(HOSTS[0])
    settle(etcd)
    assert [m.peer_url for m in etcd.members] == [url(HOSTS[1])]
    assert etcd.voters() == 1


@pytest.mark.parametrize(("before", "left", "voters"), [(3, 2, 1), (5, 4, 3)])
def test_even_voter_count_is_corrected_after_the_timeout(before: int, left: int, voters: int) -> None:
    etcd = grown(before)
    etcd.enabled.discard(HOSTS[1])
    settle(etcd)
    assert etcd.voters() == left, "no change before the timeout"
    etcd.even_voters_expired = True
    step = plan_step(etcd.view())
    assert isinstance(step, Remove)
    assert step.host == HOSTS[before - 1]
    etcd.apply(step)
    etcd.joins.append(JoinRequest(step.host, url(step.host)))
    settle(etcd)
    assert (etcd.voters(), len(etcd.members)) == (voters, left)
    etcd.enabled.add(HOSTS[1])
    etcd.joins.append(JoinRequest(HOSTS[1], url(HOSTS[1])))
    settle(etcd)
    assert etcd.voters() == before


def test_even_number_of_voters_stays_while_another_host_waits() -> None:
    etcd = grown(3)
    etcd.enabled.discard(HOSTS[1])
    settle(etcd)
    etcd.even_voters_expired = True
    etcd.enabled.add(HOSTS[1])
    etcd.joins.append(JoinRequest(HOSTS[1], url(HOSTS[1])))
    assert isinstance(plan_step(etcd.view()), AddLearner)


def test_unknown_member_is_left_alone() -> None:
    etcd = grown(3)
    etcd.members.append(MemberView(999, "outsider", "http://192.0.2.1:2380", True, True))
    assert isinstance(plan_step(etcd.view()), Hold)


@settings(max_examples=300)
@given(st.data())
def test_no_sequence_of_events_makes_a_step_lose_quorum(data: st.DataObject) -> None:
    etcd = grown(data.draw(st.integers(1, 5)), data.draw(st.integers(1, 2)))
    for _ in range(data.draw(st.integers(1, 25))):
        action = data.draw(st.sampled_from(ACTIONS))
        host = data.draw(st.sampled_from(HOSTS))
        if action == "disable":
            etcd.enabled.discard(host)
            etcd.joins = [join for join in etcd.joins if join.host != host]
        elif action == "join":
            member = next((m for m in etcd.members if m.peer_url == url(host)), None)
            etcd.enabled.add(host)
            if host not in {join.host for join in etcd.joins}:
                etcd.joins.append(JoinRequest(host, url(host), member.member_id if member else 0))
        elif action == "stop":
            etcd.unresponsive.add(host)
        elif action == "revive":
            etcd.unresponsive.discard(host)
        elif action == "wait":
            etcd.late = not etcd.late
        elif action == "even":
            etcd.even_voters_expired = not etcd.even_voters_expired
        else:
            before = etcd.has_quorum()
            step = plan_step(etcd.view())
            etcd.apply(step)
            assert not before or etcd.has_quorum(), step
            assert sum(m.learner for m in etcd.members) <= etcd.max_learners
