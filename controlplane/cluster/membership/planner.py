"""Choose the next etcd membership change. Pure functions.

The first rule that applies wins:

1. Remove a member whose host has requested a replacement.
2. Promote a caught-up learner if that leads to an odd number of voters, and if it and every responsive voter
   can reach each other's peer URL.
3. Remove the member of a disabled host.
4. Remove a voter that has been unresponsive for `strikes_limit` cycles, if a replacement is available or the
   smaller cluster tolerates more failures. Otherwise keep it, since it may return with its data.
5. Remove an overdue learner that never started, is not catching up, or blocks another host.
6. Add a learner for a reachable host that has requested to join.
7. If the voter count stays even, remove one voter. Its host rejoins as a learner.

No step leaves fewer responsive voters than the resulting quorum needs. Members are matched to hosts by peer
URL, because an unstarted member has no name.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class MemberView:
    """State of one etcd member in this cycle.

    Attributes:
        name: Empty until the member first starts.
        responsive: The member responded to this cycle's health probe.
        caught_up: The member's Raft log is recent enough for promotion.
        strikes: Consecutive failed probes, including this cycle's.
        overdue: The member is a learner that has not been promotable for AWC_LEARNER_SECONDS.
        link_problem: Set for a learner whose peer connectivity is broken or not confirmed yet.
    """

    member_id: int
    name: str
    peer_url: str
    learner: bool
    responsive: bool
    caught_up: bool = False
    strikes: int = 0
    overdue: bool = False
    link_problem: str | None = None

    @property
    def started(self) -> bool:
        """True if the member has ever started."""
        return bool(self.name)

    @property
    def ready(self) -> bool:
        """True if the member is responsive, caught up and connected, as a promotion requires."""
        return self.responsive and self.caught_up and self.link_problem is None


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """A host's request for a new member.

    Attributes:
        replaces: ID of the member that the host lost, or 0.
        alive: The host's cluster service passed this cycle's health check.
    """

    host: str
    peer_url: str
    replaces: int = 0
    alive: bool = True


@dataclass(frozen=True, slots=True)
class QuorumView:
    """Input of the planner.

    Attributes:
        joins: Pending requests, oldest first.
        leader_host: The host that runs the planner.
        even_voters_expired: The voter count has been even for AWC_EVEN_VOTERS_SECONDS.
        out_of_space: etcd's NOSPACE alarm is active. The recovery blocks members while it defragments them,
            so the membership must not change.
    """

    members: tuple[MemberView, ...]
    hosts_by_peer_url: dict[str, str]
    enabled_hosts: frozenset[str]
    joins: tuple[JoinRequest, ...] = ()
    max_learners: int = 1
    strikes_limit: int = 3
    leader_host: str = ""
    even_voters_expired: bool = False
    out_of_space: bool = False

    @property
    def voters(self) -> tuple[MemberView, ...]:
        return tuple(member for member in self.members if not member.learner)

    @property
    def learners(self) -> tuple[MemberView, ...]:
        return tuple(member for member in self.members if member.learner)

    def host_of(self, member: MemberView) -> str:
        """Return the host with the member's peer URL, falling back to the member's name."""
        return self.hosts_by_peer_url.get(member.peer_url, member.name)


@dataclass(frozen=True, slots=True)
class AddLearner:
    """Add a learner at `peer_url` for `host`."""

    host: str
    peer_url: str
    reason: str = "it has requested to join"


@dataclass(frozen=True, slots=True)
class Promote:
    """Make a learner a voter."""

    member_id: int
    host: str
    reason: str = "it has caught up, and makes the voter count odd or lets the next host join"


@dataclass(frozen=True, slots=True)
class Remove:
    """Remove a member.

    Attributes:
        withdraws_join: Also reject the host's pending join request with `reason`.
    """

    member_id: int
    host: str
    peer_url: str
    reason: str
    withdraws_join: bool = False


@dataclass(frozen=True, slots=True)
class Hold:
    """Change nothing. `reason` explains a blocked change, and is None if no change is needed."""

    reason: str | None


Change = AddLearner | Promote | Remove
Step = Change | Hold


def plan_step(view: QuorumView) -> Step:
    """Return the next step towards the desired membership."""
    if view.out_of_space:
        return Hold(None)
    blocked: list[Hold] = []
    for rule in (
        _replace_lost_member,
        _promote,
        _explain_link_problem,
        _remove_disabled,
        _remove_unresponsive,
        _remove_overdue,
        _add,
        _restore_odd_voters,
    ):
        step = rule(view)
        if isinstance(step, Hold):
            blocked.append(step)
        elif step is not None:
            return step
    return Hold("; ".join(hold.reason for hold in blocked if hold.reason) or None)


def finished_joins(view: QuorumView) -> tuple[str, ...]:
    """Return the hosts whose join request is obsolete.

    A request is obsolete if a member responds at the request's peer URL, or if the member to be replaced
    responds. If such a request were kept, the leader could remove that member during an unrelated outage.
    """
    running = [member for member in view.members if member.started and member.responsive]
    urls, ids = {m.peer_url for m in running}, {m.member_id for m in running}
    return tuple(join.host for join in view.joins if join.peer_url in urls or join.replaces in ids)


def removal_keeps_quorum(members: Iterable[MemberView], member_id: int) -> bool:
    """Return True if a majority of the remaining voters is responsive. Removing a learner is always safe."""
    listed = tuple(members)
    if any(member.member_id == member_id and member.learner for member in listed):
        return True
    return _has_quorum([m for m in listed if not m.learner and m.member_id != member_id])


def _has_quorum(voters: list[MemberView]) -> bool:
    return bool(voters) and sum(voter.responsive for voter in voters) >= _majority(len(voters))


def _majority(voters: int) -> int:
    return voters // 2 + 1


def _remove(view: QuorumView, member: MemberView, reason: str) -> Remove | Hold:
    host = view.host_of(member)
    if not removal_keeps_quorum(view.members, member.member_id):
        return Hold(f"cannot remove the member of {host} ({reason}): the quorum would be lost")
    return Remove(member.member_id, host, member.peer_url, reason)


def _replace_lost_member(view: QuorumView) -> Step | None:
    for join in view.joins:
        lost = next((m for m in view.members if m.member_id == join.replaces), None)
        if lost is None:
            continue
        if lost.responsive:
            return Hold(f"{join.host} requested a replacement, but its current member is responsive")
        return _remove(view, lost, "its host lost the etcd data and is rejoining")
    return None


def _promote(view: QuorumView) -> Step | None:
    """Promote only towards an odd voter count, since an even count adds no fault tolerance."""
    enabled_voters = [voter for voter in view.voters if view.host_of(voter) in view.enabled_hosts]
    ready = [m for m in view.learners if _promotable(view, m)]
    # etcd 3.5 allows only one learner, which must be promoted before the next host can be added. A waiting
    # host therefore counts as a possible voter.
    full = len(view.learners) >= view.max_learners
    joining = 1 if full and _addable_joins(view) else 0
    possible_voters = len(enabled_voters) + len(ready) + joining
    target_voters = possible_voters if possible_voters % 2 else possible_voters - 1
    if not ready or len(enabled_voters) >= target_voters:
        return None
    candidate = ready[0]
    makes_even = len(view.voters) % 2 == 1
    safe = all(voter.responsive for voter in view.voters) or not makes_even
    if not safe or not _has_quorum([*view.voters, candidate]):
        return Hold(f"promotion of {view.host_of(candidate)} is postponed: a voter is unresponsive")
    return Promote(candidate.member_id, view.host_of(candidate))


def _promotable(view: QuorumView, member: MemberView) -> bool:
    enabled = view.host_of(member) in view.enabled_hosts
    return enabled and member.started and member.ready


def _explain_link_problem(view: QuorumView) -> Step | None:
    for learner in view.learners:
        if learner.link_problem:
            return Hold(f"{view.host_of(learner)} cannot be promoted: {learner.link_problem}")
    return None


def _remove_disabled(view: QuorumView) -> Step | None:
    known = set(view.hosts_by_peer_url.values())
    held: Hold | None = None
    for member in view.members:
        host = view.host_of(member)
        if host not in known or host in view.enabled_hosts:
            continue
        step = _remove(view, member, "its host is disabled")
        if not isinstance(step, Hold):
            return step
        held = step
    return held


def _remove_unresponsive(view: QuorumView) -> Step | None:
    unresponsive = [v for v in view.voters if v.strikes >= view.strikes_limit and not v.responsive]
    if not unresponsive:
        return None
    replaced = bool(_addable_joins(view)) or any(_promotable(view, learner) for learner in view.learners)
    if not replaced and not _tolerates_more_without(view, len(unresponsive)):
        return None
    return _remove(view, unresponsive[0], f"unresponsive for {unresponsive[0].strikes} cycles")


def _tolerates_more_without(view: QuorumView, unresponsive: int) -> bool:
    """Return True if removing the unresponsive voters shrinks the required majority."""
    voters = len(view.voters)
    return _majority(voters - unresponsive) < _majority(voters)


def _remove_overdue(view: QuorumView) -> Step | None:
    for learner in view.learners:
        if not learner.overdue or _promotable(view, learner):
            continue
        if learner.caught_up and learner.link_problem and not _addable_joins(view):
            continue  # replacing the learner would not repair its connectivity
        reason = _overdue_reason(learner)
        if learner.started and not learner.responsive and not _addable_joins(view):
            return Hold(
                f"keeping the learner of {view.host_of(learner)}: {reason}, but no other host is waiting"
            )
        return Remove(learner.member_id, view.host_of(learner), learner.peer_url, reason, withdraws_join=True)
    return None


def _overdue_reason(learner: MemberView) -> str:
    if not learner.started:
        return "its etcd member never started within AWC_LEARNER_SECONDS"
    if not learner.responsive:
        return "its etcd member was unresponsive for AWC_LEARNER_SECONDS"
    if learner.caught_up and learner.link_problem:
        return learner.link_problem
    return "its etcd member did not catch up within AWC_LEARNER_SECONDS"


def _addable_joins(view: QuorumView) -> list[JoinRequest]:
    """Return the requests of reachable hosts that have no member, old or new."""
    return [join for join in _pending_joins(view) if join.alive]


def _pending_joins(view: QuorumView) -> list[JoinRequest]:
    urls, ids = {m.peer_url for m in view.members}, {m.member_id for m in view.members}
    enabled = (join for join in view.joins if join.host in view.enabled_hosts)
    return [join for join in enabled if join.peer_url not in urls and join.replaces not in ids]


def _add(view: QuorumView) -> Step | None:
    waiting = _addable_joins(view)
    if not waiting:
        unreachable = ", ".join(join.host for join in _pending_joins(view))
        return (
            Hold(f"{unreachable} requested to join, but its service is unreachable") if unreachable else None
        )
    first = waiting[0]
    if len(view.learners) >= view.max_learners:
        names = ", ".join(view.host_of(member) for member in view.learners)
        return Hold(f"{first.host} is waiting to join: {names} is still a learner")
    return AddLearner(first.host, first.peer_url)


def _restore_odd_voters(view: QuorumView) -> Step | None:
    """If the voter count stays even, remove a voter so that its host rejoins as a learner.

    etcd cannot demote a voter directly.
    """
    if not view.even_voters_expired or len(view.voters) % 2 or view.learners or _addable_joins(view):
        return None
    if not all(voter.responsive for voter in view.voters):
        return None
    others = [voter for voter in view.voters if view.host_of(voter) != view.leader_host]
    if not others or view.host_of(others[-1]) not in view.enabled_hosts:
        return None
    reason = f"even voter count ({len(view.voters)}); the host will rejoin as a learner"
    return _remove(view, others[-1], reason)
