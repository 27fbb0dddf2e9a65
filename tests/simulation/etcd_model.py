"""A model of one etcd cluster: its membership rules, leases, alarm and akv's records.

Replication is instantaneous within the quorum. tests/e2e/controlplane/etcd/test_membership_facts.py checks
each rule against real etcd. Unlike etcd, the model lets a removal destroy the quorum, so that `decide` alone
must prevent that.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from controlplane.cluster.membership.view import ClusterView
from controlplane.etcd.election import LeaderInfo
from controlplane.etcd.host_reports import HostReport
from controlplane.etcd.membership import Member
from controlplane.etcd.membership_records import JoinRecord
from controlplane.model.cards import (
    CardRecord,
    ClusterConfig,
    ClusterSnapshot,
    HealthRecord,
    HostRecord,
    RegistryEntry,
)

UUID = "00000000-0000-4000-8000-000000000001"
QUOTA_BYTES = 1000
LIVE_BYTES = 100
LEASE_SECONDS = 5.0
LEASE_SLACK_SECONDS = 0.3
ELECTION_SECONDS = 1.0
UNHEALTHY_SECONDS = 5.0


class CallError(Exception):
    """A call that was rejected or timed out."""


@dataclass
class Records:
    """akv's keys, apart from the leader's. Hosts, cards, health and joins are keyed by host name."""

    config: ClusterConfig | None = None
    registry: dict[str, RegistryEntry] = field(default_factory=dict)
    hosts: dict[str, HostRecord] = field(default_factory=dict)
    cards: dict[str, CardRecord] = field(default_factory=dict)
    health: dict[str, HealthRecord] = field(default_factory=dict)
    joins: dict[str, JoinRecord] = field(default_factory=dict)
    reports: dict[int, HostReport] = field(default_factory=dict)


class EtcdModel:
    """One etcd cluster ID. A recovery or restore creates another.

    Attributes:
        connected: The members that are in touch with a majority of the voters.
        network: The side of a partition that has that majority, or None.
        raft_leader: Member ID, or 0 during an election or without a quorum.
        uncompacted: History fills the databases, so that defragmentation frees nothing.
    """

    def __init__(self, cluster_id: int, epoch: int, first: Member, records: Records) -> None:
        self.id = cluster_id
        self.epoch = self.revision = epoch
        self.members = {first.id: first}
        self.records = records
        self.promoted_at: dict[int, float] = {}
        self.leader: LeaderInfo | None = None
        self.nospace = self.uncompacted = False
        self.connected: frozenset[int] = frozenset()
        self.network: int | None = None
        self.raft_leader = 0
        self._elected_at: float | None = None
        self._reconnected_at = 0.0
        self._lease_ends_at = 0.0
        self._view: ClusterView | None = None

    @property
    def voters(self) -> list[int]:
        return [member.id for member in self.members.values() if not member.learner]

    def majority_side(self, serving: Mapping[int, int]) -> int | None:
        """Return the side with a majority of the voters. `serving` maps running members to their sides."""
        voters = self.voters
        sides = Counter(serving[voter] for voter in voters if voter in serving)
        return next((side for side, count in sides.items() if count > len(voters) // 2), None)

    def connect(self, serving: Mapping[int, int], now: float) -> None:
        """Update the quorum after a process, the network or the membership has changed."""
        self.network = self.majority_side(serving)
        connected = frozenset(m for m, side in serving.items() if side == self.network and m in self.members)
        if connected.difference(self.connected).intersection(self.voters):
            self._reconnected_at = now
        self.connected = connected
        if self.raft_leader not in connected:
            self.raft_leader = 0
            self._elected_at = (self._elected_at or now + ELECTION_SECONDS) if connected else None

    def advance(self, now: float, rng: random.Random) -> None:
        """Finish an election, which extends the lease, or let the lease expire."""
        if self._elected_at is not None and now >= self._elected_at:
            self.raft_leader = rng.choice([voter for voter in self.voters if voter in self.connected])
            self._elected_at = None
            self.keep_alive(now)
        if self.raft_leader and self.leader is not None and now >= self._lease_ends_at:
            self.revoke()

    def view(self) -> ClusterView:
        if self._view is None:
            r = self.records
            parts = (r.registry, r.hosts, r.cards, r.health)
            snapshot = ClusterSnapshot(self.revision, r.config, *(tuple(part.values()) for part in parts))  # type: ignore[arg-type]
            joins = tuple(join for join in r.joins.values() if not join.refused)
            members = tuple(self.members.values())
            self._view = ClusterView(snapshot, self.id, members, self.leader, dict(r.reports), joins)
        return self._view

    def write(self) -> Records:
        """Return the records for one change."""
        if self.nospace:
            raise CallError("database space exceeded")
        self._changed()
        return self.records

    def campaign(self, host: str, now: float) -> int:
        """Return the term that `host` has won, or 0."""
        self.write()
        if self.leader is not None:
            return 0
        self.leader = LeaderInfo(host, self.revision)
        self.keep_alive(now)
        return self.revision

    def is_led_in(self, term: int) -> bool:
        return self.leader is not None and self.leader.term == term

    def keep_alive(self, now: float) -> None:
        self._lease_ends_at = now + LEASE_SECONDS + LEASE_SLACK_SECONDS

    def revoke(self) -> None:
        self.leader = None
        self._changed()

    def add_learner(self, member_id: int, peer_url: str, now: float) -> None:
        if not self.connected.issuperset(self.voters) or now - self._reconnected_at < UNHEALTHY_SECONDS:
            raise CallError("unhealthy cluster")
        if any(member.learner or peer_url in member.peer_urls for member in self.members.values()):
            raise CallError("too many learners, or the peer URL exists")
        self.put_member(Member(member_id, "", (peer_url,), (), learner=True))

    def promote(self, member_id: int, now: float, rng: random.Random) -> None:
        if member_id not in self.connected or rng.random() < 0.2:
            raise CallError("can only promote a learner which is in sync with the leader")
        self.put_member(replace(self.members[member_id], learner=False))
        self.promoted_at[member_id] = now

    def remove(self, member_id: int) -> None:
        if self.members.pop(member_id, None) is None:
            raise CallError("member not found")
        self._changed()

    def put_member(self, member: Member) -> None:
        self.members[member.id] = member
        self._changed()

    def _changed(self) -> None:
        self.revision += 1
        self._view = None
