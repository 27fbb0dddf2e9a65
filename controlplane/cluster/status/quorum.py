"""Observe the etcd quorum from this host, and track when the cluster's records were last current."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum

from controlplane.base.backoff import Clock
from controlplane.base.request_errors import Unavailable
from controlplane.cluster.etcd.connection import EtcdConnection
from controlplane.cluster.etcd.member_file import Membership
from controlplane.cluster.membership.connectivity import Reports, tolerated_failures
from controlplane.model.cards import ClusterSnapshot
from controlplane.store.election import read_leader
from controlplane.store.errors import ETCD_PREFIX, StoreError
from controlplane.store.host_reports import read_reports
from controlplane.store.membership import Member, list_members, member_status

# Long enough to outlast an etcd leader election.
READ_SECONDS = 3.0
PROBE_SECONDS = 1.0


class MemberState(StrEnum):
    """Result of a status probe. FOREIGN means that another member responded at the address."""

    STARTED = "started"
    NOT_STARTED = "not started"
    NO_LEADER = "no leader"
    UNREACHABLE = "unreachable"
    FOREIGN = "foreign"


@dataclass(frozen=True, slots=True)
class QuorumState:
    """One observation of etcd.

    Attributes:
        snapshot: None if no quorum responded. `error` then has the reason.
        members: Without a quorum, the last known list, which may be empty.
        leader: Host name of the cluster leader, or empty.
        states: Probe results by member ID.
        etcd_alarms: `NOSPACE` or `CORRUPT`.
    """

    snapshot: ClusterSnapshot | None
    members: tuple[Member, ...]
    leader: str = ""
    reports: Reports = field(default_factory=dict)
    states: Mapping[int, MemberState] = field(default_factory=dict)
    etcd_alarms: frozenset[str] = frozenset()
    error: str | None = None

    @property
    def stale(self) -> bool:
        """True unless there is a leader that is able to write."""
        return not self.leader or bool(self.etcd_alarms)

    @property
    def live_members(self) -> list[Member]:
        return [member for member in self.members if self.states[member.id] is MemberState.STARTED]

    @property
    def voters(self) -> int:
        return sum(not member.learner for member in self.members)

    @property
    def tolerated_failures(self) -> int:
        live = [member.id for member in self.live_members if not member.learner]
        return tolerated_failures(self.voters, live, self.reports)

    @property
    def hosts_by_peer_url(self) -> dict[str, str]:
        hosts = self.snapshot.hosts if self.snapshot is not None else ()
        return {record.addresses.get("etcd_peer", ""): record.host for record in hosts}


class QuorumMonitor:
    """Takes observations for queries and, periodically, for `HostReporter`."""

    def __init__(self, connection: EtcdConnection, clock: Clock = time.monotonic) -> None:
        self._connection = connection
        self._clock = clock
        self._etcd_cluster_id = 0
        self._members: tuple[Member, ...] = ()
        self._current_at: float | None = None

    @property
    def age_seconds(self) -> float | None:
        """Time since the last observation that was not stale, or None if there was none."""
        return None if self._current_at is None else self._clock() - self._current_at

    async def observe(self, membership: Membership) -> QuorumState:
        """Read etcd and probe its members. Raises RequestError only if the host has no etcd client."""
        if membership.has_run and membership.etcd_cluster_id != self._etcd_cluster_id:
            self._etcd_cluster_id, self._members, self._current_at = membership.etcd_cluster_id, (), None
        state = await self._read(membership)
        probes = await asyncio.gather(*map(self._probe, state.members))
        state = replace(
            state,
            states={member.id: result for member, (result, _) in zip(state.members, probes, strict=True)},
            etcd_alarms=frozenset(kind for _, kinds in probes for kind in kinds),
        )
        if not state.stale:
            self._current_at = self._clock()
        return state

    async def _read(self, membership: Membership) -> QuorumState:
        client = self._connection.client
        try:
            snapshot = await self._connection.snapshot(membership, READ_SECONDS)
            self._members = tuple(await list_members(client, seconds=READ_SECONDS))
            self._connection.update_endpoints(self._members)
            leader = await read_leader(client, seconds=READ_SECONDS)
            reports = await read_reports(client, seconds=READ_SECONDS)
        except (StoreError, Unavailable) as error:
            return QuorumState(None, self._members, error=str(error))
        return QuorumState(snapshot, self._members, leader.name if leader is not None else "", reports)

    async def _probe(self, member: Member) -> tuple[MemberState, frozenset[str]]:
        if not member.client_urls:
            return MemberState.NOT_STARTED, frozenset()
        try:
            status = await member_status(
                self._connection.client, member.client_urls[0], seconds=PROBE_SECONDS
            )
        except (StoreError, KeyError) as error:
            leaderless = str(error).endswith(f"{ETCD_PREFIX}no leader")
            return MemberState.NO_LEADER if leaderless else MemberState.UNREACHABLE, frozenset()
        if status.member_id != member.id:
            return MemberState.FOREIGN, frozenset()
        return MemberState.STARTED, status.alarms
