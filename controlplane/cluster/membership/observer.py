"""Probe the etcd members and track their state over time, as input for the planner."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Mapping
from dataclasses import replace

from controlplane.base.backoff import Clock
from controlplane.cluster.etcd.connection import probe_member
from controlplane.cluster.membership.connectivity import Reports, link_problem
from controlplane.cluster.membership.planner import JoinRequest, MemberView, QuorumView
from controlplane.model.cards import ClusterSnapshot
from controlplane.store.client import EtcdClient
from controlplane.store.membership import Member
from controlplane.store.membership_records import JoinRecord

# etcd's own threshold for promoting a learner.
CAUGHT_UP_RATIO = 0.9


class StrikeCounter:
    """Counts consecutive failed probes per member."""

    def __init__(self) -> None:
        self._counts: dict[int, int] = {}

    def update(self, responsive: Mapping[int, bool]) -> None:
        """Record one probe result per member ID. Members not listed are dropped."""
        self._counts = {
            member_id: 0 if responded else self._counts.get(member_id, 0) + 1
            for member_id, responded in responsive.items()
        }

    def count(self, member_id: int) -> int:
        return self._counts.get(member_id, 0)


class LearnerTimer:
    """Detects learners that have not been promotable for `seconds`."""

    def __init__(self, seconds: float, clock: Clock = time.monotonic) -> None:
        self._seconds = seconds
        self._clock = clock
        self._since: dict[int, float] = {}

    def update(self, members: tuple[MemberView, ...]) -> tuple[MemberView, ...]:
        """Record one observation and return the members with `overdue` set."""
        now = self._clock()
        behind = [m.member_id for m in members if m.learner and not m.ready]
        self._since = {member_id: self._since.get(member_id, now) for member_id in behind}
        overdue = {member_id for member_id, since in self._since.items() if now - since >= self._seconds}
        return tuple(replace(m, overdue=True) if m.member_id in overdue else m for m in members)


class EvenVotersTimer:
    """Detects a voter count that has been even for `seconds`."""

    def __init__(self, seconds: float, clock: Clock = time.monotonic) -> None:
        self._seconds = seconds
        self._clock = clock
        self._since: float | None = None

    def update(self, members: Iterable[MemberView]) -> bool:
        """Record one observation. Return True if the timer has expired."""
        now = self._clock()
        if sum(not member.learner for member in members) % 2:
            self._since = None
        elif self._since is None:
            self._since = now
        return self._since is not None and now - self._since >= self._seconds


async def observe(
    client: EtcdClient, members: Iterable[Member], strikes: StrikeCounter | None = None
) -> tuple[MemberView, ...]:
    """Probe all members concurrently, updating `strikes` if given."""
    listed = list(members)
    statuses = await asyncio.gather(*(probe_member(client, member) for member in listed))
    if strikes is not None:
        strikes.update({m.id: status is not None for m, status in zip(listed, statuses, strict=True)})
    newest = max((status.raft_index for status in statuses if status is not None), default=0)
    return tuple(
        MemberView(
            member_id=member.id,
            name=member.name,
            peer_url=member.peer_urls[0] if member.peer_urls else "",
            learner=member.learner,
            responsive=status is not None,
            caught_up=status is not None and status.applied_index >= newest * CAUGHT_UP_RATIO,
            strikes=strikes.count(member.id) if strikes is not None else 0,
        )
        for member, status in zip(listed, statuses, strict=True)
    )


def with_link_problems(
    views: tuple[MemberView, ...], members: Iterable[Member], reports: Reports
) -> tuple[MemberView, ...]:
    """Set `link_problem` on the responsive learners."""
    responsive = {view.member_id for view in views if view.responsive}
    running = [member for member in members if member.started and member.id in responsive]
    voters = [member for member in running if not member.learner]
    problems = {member.id: link_problem(member, voters, reports) for member in running if member.learner}
    return tuple(replace(view, link_problem=problems.get(view.member_id)) for view in views)


def quorum_view(
    snapshot: ClusterSnapshot,
    members: tuple[MemberView, ...],
    joins: Iterable[JoinRecord],
    strikes_limit: int,
) -> QuorumView:
    """Combine host records, members and join requests into the planner's input."""
    urls = {record.addresses.get("etcd_peer", ""): record.host for record in snapshot.hosts}
    urls.pop("", None)
    return QuorumView(
        members=members,
        hosts_by_peer_url=urls,
        enabled_hosts=frozenset(record.host for record in snapshot.hosts if record.enabled),
        joins=tuple(JoinRequest(join.host, join.peer_url, join.replaces) for join in joins),
        strikes_limit=strikes_limit,
    )
