"""Read the cluster and probe the health of its etcd members, for the controller and for queries."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from urllib.parse import urlsplit

from controlplane.base.backoff import Clock
from controlplane.base.request_errors import Unavailable
from controlplane.base.resolver import ResolveError, resolve
from controlplane.cluster.etcd.connection import EtcdConnection
from controlplane.cluster.etcd.member_file import Membership
from controlplane.cluster.membership.connectivity import Reports, tolerated_failures
from controlplane.cluster.membership.view import ClusterView, MemberState, Probe, cluster_releases
from controlplane.etcd.election import read_leader
from controlplane.etcd.errors import ETCD_PREFIX, StoreError
from controlplane.etcd.host_reports import read_reports
from controlplane.etcd.membership import Member, member_status, read_members
from controlplane.etcd.membership_records import read_joins
from controlplane.model.cards import ClusterSnapshot
from controlplane.model.versions import ClusterReleases

# Long enough to outlast an etcd leader election.
READ_SECONDS = 3.0
# A member counts as down once it has not responded for this long. Later probes of that member time out after
# RECHECK_SECONDS.
DOWN_SECONDS = 3.0
RECHECK_SECONDS = 1.0
RETRY_SECONDS = 0.2
RESOLVE_SECONDS = 0.5


@dataclass(frozen=True, slots=True)
class QuorumState:
    """One observation of etcd.

    Attributes:
        snapshot: None if no quorum responded. `error` then has the reason.
        members: etcd's members. Without a quorum, this is the last known list, which may be empty.
        leader: Host name of the cluster leader, or empty.
        probes: Probe results by member ID.
    """

    snapshot: ClusterSnapshot | None
    members: tuple[Member, ...]
    probes: Mapping[int, Probe]
    leader: str = ""
    reports: Reports = field(default_factory=dict)
    error: str | None = None

    @property
    def etcd_alarms(self) -> frozenset[str]:
        """The etcd alarms that any member reports: `NOSPACE` or `CORRUPT`."""
        return frozenset(kind for probe in self.probes.values() for kind in probe.alarms)

    @property
    def stale(self) -> bool:
        """True if the records may be outdated, because there is no leader or an etcd alarm blocks writes."""
        return not self.leader or bool(self.etcd_alarms)

    @property
    def live_members(self) -> list[Member]:
        return [member for member in self.members if self.probes[member.id].responsive]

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
    """Observes etcd, and tracks how long each member has been unresponsive.

    API queries share this object with the controller, whose polling keeps the tracked state current.
    """

    def __init__(self, connection: EtcdConnection, clock: Clock = time.monotonic) -> None:
        self._connection = connection
        self._clock = clock
        self._etcd_cluster_id = 0
        self._members: tuple[Member, ...] = ()
        self._reports: Reports = {}
        self._current_at: float | None = None
        self._alarms: frozenset[str] = frozenset()
        self._silent_since: dict[int, float] = {}

    @property
    def age_seconds(self) -> float | None:
        """Seconds since a read last found a leader and no etcd alarm, or None if that never happened."""
        return None if self._current_at is None else self._clock() - self._current_at

    @property
    def releases(self) -> ClusterReleases:
        """The hosts' releases, as of the last read and probes."""
        live = (member for member in self._members if member.id not in self._silent_since)
        return cluster_releases(live, self._reports)

    async def read(self, membership: Membership) -> ClusterView:
        """Read the cluster through its quorum.

        Raises:
            StoreError: The read failed.
            RequestError: This host is not in a cluster, or etcd contains another cluster or an older epoch.
        """
        if membership.has_run and membership.etcd_cluster_id != self._etcd_cluster_id:
            self._etcd_cluster_id, self._members, self._current_at = membership.etcd_cluster_id, (), None
        client = self._connection.client
        snapshot = await self._connection.snapshot(membership, READ_SECONDS)
        etcd_cluster_id, members = await read_members(client, seconds=READ_SECONDS)
        self._members = tuple(members)
        self._silent_since = {m.id: self._silent_since[m.id] for m in members if m.id in self._silent_since}
        self._connection.update_endpoints(members)
        leader = await read_leader(client, seconds=READ_SECONDS)
        reports = self._reports = await read_reports(client, seconds=READ_SECONDS)
        joins = tuple(join for join in await read_joins(client, seconds=READ_SECONDS) if not join.refused)
        if leader is not None and not self._alarms:
            self._current_at = self._clock()
        return ClusterView(snapshot, etcd_cluster_id, tuple(members), leader, reports, joins)

    async def probe(self, member: Member) -> Probe:
        """Probe a member's health, retrying until it responds or has been unresponsive for DOWN_SECONDS."""
        if not member.client_urls:
            return Probe(MemberState.NOT_STARTED)
        started_at = self._clock()
        while True:
            down_at = self._silent_since.get(member.id, started_at) + DOWN_SECONDS
            probe = await self._probe_once(member, max(RECHECK_SECONDS, down_at - self._clock()))
            if probe.responsive:
                self._silent_since.pop(member.id, None)
                self._alarms = probe.alarms
                return probe
            self._silent_since.setdefault(member.id, started_at)
            if self._clock() >= down_at:
                unresolved = probe.state is MemberState.UNREACHABLE and not await _resolves(member)
                return Probe(MemberState.UNRESOLVED) if unresolved else probe
            await asyncio.sleep(RETRY_SECONDS)

    async def observe(self, membership: Membership) -> QuorumState:
        """Read etcd and probe the health of its members. An outage is returned in `QuorumState.error`.

        Raises:
            RequestError: This host is not in a cluster.
        """
        # Probe the last known members concurrently with the read. In an outage both time out, and a query's
        # deadline is too short for two timeouts in sequence.
        known = self._members if membership.etcd_cluster_id in {0, self._etcd_cluster_id} else ()
        view, probes = await asyncio.gather(self._read_or_error(membership), self.probe_all(known))
        if isinstance(view, str):
            return QuorumState(None, known, probes, error=view)
        probes |= await self.probe_all(tuple(member for member in view.members if member not in known))
        leader = view.leader.name if view.leader is not None else ""
        current = {member.id: probes[member.id] for member in view.members}
        return QuorumState(view.snapshot, view.members, current, leader, view.reports)

    async def probe_all(self, members: tuple[Member, ...]) -> dict[int, Probe]:
        """Probe the members concurrently, and return the results by member ID."""
        probes = await asyncio.gather(*map(self.probe, members))
        return {member.id: probe for member, probe in zip(members, probes, strict=True)}

    async def _read_or_error(self, membership: Membership) -> ClusterView | str:
        try:
            return await self.read(membership)
        except (StoreError, Unavailable) as error:
            return str(error)

    async def _probe_once(self, member: Member, seconds: float) -> Probe:
        try:
            status = await member_status(self._connection.client, member.client_urls[0], seconds=seconds)
        except (StoreError, KeyError) as error:
            leaderless = str(error).endswith(f"{ETCD_PREFIX}no leader")
            return Probe(MemberState.NO_LEADER if leaderless else MemberState.UNREACHABLE)
        if status.member_id != member.id:
            return Probe(MemberState.FOREIGN)
        return Probe(MemberState.STARTED, status) if status.leader_id else Probe(MemberState.NO_LEADER)


async def _resolves(member: Member) -> bool:
    try:
        await resolve(urlsplit(member.client_urls[0]).hostname or "", RESOLVE_SECONDS)
    except ResolveError:
        return False
    return True
