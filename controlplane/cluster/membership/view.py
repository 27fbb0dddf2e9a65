"""Observations of the etcd cluster, and their conversion into the planner's input. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cached_property

from controlplane.cluster.etcd.member_file import Membership, PeerHost
from controlplane.cluster.membership.connectivity import Reports, link_problem
from controlplane.cluster.membership.planner import MemberView
from controlplane.etcd.election import LeaderInfo
from controlplane.etcd.membership import Member, MemberStatus
from controlplane.etcd.membership_records import JoinRecord
from controlplane.model.cards import ClusterSnapshot
from controlplane.model.versions import ClusterReleases, HostRelease

# Fraction of the newest Raft index that a learner must have applied. etcd uses the same ratio for promotion.
CAUGHT_UP_RATIO = 0.9


@dataclass(frozen=True)
class ClusterView:
    """One linearizable read of the cluster.

    Attributes:
        etcd_cluster_id: The etcd cluster that listed `members`.
        joins: The active join requests, oldest first.
    """

    snapshot: ClusterSnapshot
    etcd_cluster_id: int
    members: tuple[Member, ...]
    leader: LeaderInfo | None = None
    reports: Reports = field(default_factory=dict)
    joins: tuple[JoinRecord, ...] = ()

    @cached_property
    def enabled_hosts(self) -> frozenset[str]:
        return frozenset(record.host for record in self.snapshot.hosts if record.enabled)

    @cached_property
    def hosts_by_peer_url(self) -> dict[str, str]:
        return {r.addresses["etcd_peer"]: r.host for r in self.snapshot.hosts if "etcd_peer" in r.addresses}

    def api_of(self, host: str) -> str:
        """Return HOST:PORT of a host's cluster service, or an empty string if it has no record."""
        return next((r.addresses.get("api", "") for r in self.snapshot.hosts if r.host == host), "")


class MemberState(StrEnum):
    """Result of a status probe.

    FOREIGN means that another member responded at the address. UNRESOLVED means that DNS has no address for
    the member, which says nothing about the member itself.
    """

    STARTED = "started"
    NOT_STARTED = "not started"
    NO_LEADER = "no leader"
    UNREACHABLE = "unreachable"
    UNRESOLVED = "unresolved"
    FOREIGN = "foreign"


@dataclass(frozen=True, slots=True)
class Probe:
    """One status probe of a member. `status` is set if the state is STARTED."""

    state: MemberState
    status: MemberStatus | None = None

    @property
    def responsive(self) -> bool:
        return self.status is not None

    @property
    def conclusive(self) -> bool:
        """False if the probe failed in DNS resolution, which is no evidence that the member is down."""
        return self.state is not MemberState.UNRESOLVED

    @property
    def alarms(self) -> frozenset[str]:
        return self.status.alarms if self.status is not None else frozenset()


@dataclass(frozen=True, slots=True)
class Admission:
    """A peer's answer to a request for a new member. At most one field is set.

    Attributes:
        membership: The new member, ready to start.
        removed: The peer's message if an administrator removed this host, which must then leave the cluster.
        waiting: The reason that the request is still pending. The host should repeat the request.
    """

    membership: Membership | None = None
    removed: str | None = None
    waiting: str | None = None


def member_views(
    members: Sequence[Member], probes: Mapping[int, Probe], reports: Reports
) -> tuple[MemberView, ...]:
    """Combine the members with their probes, by member ID, and with the hosts' connectivity reports."""
    statuses = {member.id: status for member in members if (status := probes[member.id].status) is not None}
    newest = max((status.raft_index for status in statuses.values()), default=0)
    voters = [member for member in members if member.id in statuses and not member.learner]
    return tuple(
        MemberView(
            member_id=member.id,
            name=member.name,
            peer_url=member.peer_urls[0] if member.peer_urls else "",
            learner=member.learner,
            responsive=member.id in statuses,
            caught_up=member.id in statuses and statuses[member.id].applied_index >= newest * CAUGHT_UP_RATIO,
            link_problem=link_problem(member, voters, reports)
            if member.learner and member.id in statuses
            else None,
        )
        for member in members
    )


def cluster_releases(live: Iterable[Member], reports: Reports) -> ClusterReleases:
    """Evaluate the compatibility of the akv releases that the hosts of the `live` members have reported."""
    return ClusterReleases(
        HostRelease(report.host, report.version.release, not member.learner)
        for member in live
        if (report := reports.get(member.id)) and report.version
    )


def peer_hosts(snapshot: ClusterSnapshot, own_host: str) -> tuple[PeerHost, ...]:
    """Return the other enabled hosts, for saving in member.json."""
    return tuple(
        PeerHost(record.host, record.addresses["api"], record.addresses.get("etcd_client", ""))
        for record in snapshot.hosts
        if record.enabled and record.host != own_host and "api" in record.addresses
    )
