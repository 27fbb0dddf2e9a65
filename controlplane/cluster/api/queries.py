"""Read-only RPCs: GetMembers, GetCluster, ListAlarms and ListEvents."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from dataclasses import asdict, replace

from akv.v1 import cluster_pb2
from controlplane.base.addresses import HostPort
from controlplane.base.backoff import Deadline
from controlplane.base.logging import LogRateLimiter, get_logger
from controlplane.base.request_errors import InvalidRequest, Unavailable
from controlplane.cluster.api.gateway_reports import GatewayReports
from controlplane.cluster.cards.admin import DEFAULT_NUM_DBS, card_problems
from controlplane.cluster.cards.usage import CardUsageReader
from controlplane.cluster.etcd.connection import EtcdConnection, require_cluster
from controlplane.cluster.etcd.member_file import Membership
from controlplane.cluster.membership import peer_client
from controlplane.cluster.membership.local import LocalMember
from controlplane.cluster.membership.monitor import QuorumMonitor, QuorumState
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.status.alarms import (
    certificate_alarms,
    namespace_alarms,
    quorum_alarms,
    quota_alarms,
    service_alarm,
)
from controlplane.cluster.status.card_alarms import card_alarms
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.cluster_records import read_checks
from controlplane.etcd.codec import RecordError
from controlplane.etcd.election import read_leader
from controlplane.etcd.errors import StoreError
from controlplane.etcd.events import read_events
from controlplane.etcd.membership import Member, list_members
from controlplane.etcd.pki_records import NAMES_PREFIX, read_names
from controlplane.health.gateway_alarms import gateway_alarms, gateway_refusal_alarms
from controlplane.model.alarm_names import ClusterAlarm
from controlplane.model.alarms import Alarm
from controlplane.model.cards import CardRecord, ClusterSnapshot, Health, HealthRecord, HostRecord
from controlplane.model.events import ClusterEvent
from controlplane.model.slots import LAYOUT_VERSION, SlotPlan, fingerprint, plan_slots
from controlplane.model.versions import Version

# Long enough to outlast an etcd leader election.
READ_SECONDS = 3.0
SERVICE_PROBE_SECONDS = 2.0
# The member list is cached for this long, so that etcd's load does not grow with the number of gateways.
MEMBERS_CACHE_SECONDS = 1.0
WRONG_CLOCK_REMEDY = "correct this host's clock first, or ask another host: this one cannot open connections"
ETCD_UNAVAILABLE = "etcd is unavailable (quorum may be lost)"

WAIT_LIMIT_SECONDS = 30.0
POLL_SECONDS = 0.5

log = get_logger("queries")


class ClusterQueries:
    """Serves queries from etcd on any host, leader or not."""

    def __init__(
        self,
        local: LocalMember,
        connection: EtcdConnection,
        monitor: QuorumMonitor,
        host_credentials: HostCredentials,
        reports: GatewayReports,
        usage: CardUsageReader,
    ) -> None:
        self._usage = usage
        self._reports = reports
        self._credentials = host_credentials
        self._monitor = monitor
        self._local = local
        self._connection = connection
        self._cached_members: cluster_pb2.GetMembersResponse | None = None
        self._members_read_at = 0.0
        self._refusal_log = LogRateLimiter()

    async def get_members(self, request: cluster_pb2.GetMembersRequest) -> cluster_pb2.GetMembersResponse:
        """List the members, or return a refusal if the calling gateway's release is incompatible."""
        response = await self._list_members(request)
        refusal = (
            self._monitor.releases.refusal_of("the gateway", request.release) if request.release else None
        )
        if refusal is None:
            return response
        if self._refusal_log.admit(refusal) is not None:
            log.warning("gateway refused", reason=refusal)
        return cluster_pb2.GetMembersResponse(
            cluster_uuid=response.cluster_uuid, epoch=response.epoch, refusal=refusal
        )

    async def _list_members(self, request: cluster_pb2.GetMembersRequest) -> cluster_pb2.GetMembersResponse:
        """List the members. Without a quorum, return the last known list, as gateways need only addresses."""
        membership = require_cluster(self._local.membership)
        if request.probe:
            return await self._probe_members(membership)
        cached, now = self._known_members(membership), time.monotonic()
        if request.cached and cached is not None and now < self._members_read_at + MEMBERS_CACHE_SECONDS:
            return cached
        self._members_read_at = now
        try:
            response = await self._read_members(membership)
            response.current = True
        except (StoreError, Unavailable):
            if (cached := self._known_members(membership)) is None:
                cached = self._cached_members = await self._local_members(membership)
            return cached
        self._cached_members = cluster_pb2.GetMembersResponse()
        self._cached_members.CopyFrom(response)
        self._cached_members.current = False
        return response

    async def get_cluster(self) -> cluster_pb2.GetClusterResponse:
        """Return the current cluster state, never a cached copy.

        Raises:
            Unavailable: etcd has no quorum.
            RequestError: This host is not in a cluster.
        """
        membership = require_cluster(self._local.membership)
        state = await self._monitor.observe(membership)
        if state.snapshot is None:
            raise self._no_quorum(state.error)
        try:
            checks = await read_checks(self._connection.client, seconds=READ_SECONDS)
        except StoreError as error:
            raise self._no_quorum(str(error)) from error
        response = cluster_response(membership, state.snapshot, state)
        response.card_problems.extend(card_problems(state.snapshot, checks))
        return response

    async def list_alarms(self) -> cluster_pb2.ListAlarmsResponse:
        """Return the active alarms. An etcd outage is returned as an alarm.

        Raises:
            RequestError: This host is not in a cluster.
        """
        membership = require_cluster(self._local.membership)
        state, reports = await asyncio.gather(
            self._monitor.observe(membership), self._reports.summary(cards_only=True)
        )
        alarms: list[Alarm] = []
        if state.snapshot is not None:
            faults = {serial: summary.gateways for serial, summary in reports.card_faults.items()}
            serials = [entry.serial for entry in state.snapshot.registry]
            alarms += gateway_alarms(serials, faults)
            alarms += self._usage.alarms(serials)
            alarms += namespace_alarms(state.snapshot)
            client = self._connection.client
            try:
                alarms += card_alarms(state.snapshot, await read_checks(client, seconds=READ_SECONDS))
                alarms += certificate_alarms(await read_names(client, seconds=READ_SECONDS), time.time())
            except RecordError as error:
                prefix = NAMES_PREFIX.decode()
                remedy = "correct the record with etcdctl"
                alarms.append(Alarm("warning", ClusterAlarm.INVALID_RECORD, prefix, str(error), remedy))
            except StoreError as error:
                state = replace(state, snapshot=None, leader="", error=str(error))
        own_clock = self._credentials.alarms()
        alarms += own_clock
        alarms += gateway_refusal_alarms(reports)
        alarms += quota_alarms(reports.over_quota)
        for alarm in quorum_alarms(state):
            unreliable = own_clock and alarm.name in {ClusterAlarm.NO_QUORUM, ClusterAlarm.MEMBER_DOWN}
            alarms.append(replace(alarm, remedy=WRONG_CLOCK_REMEDY) if unreliable else alarm)
        wrong_clocks = {alarm.subject for alarm in alarms if alarm.name == ClusterAlarm.CLOCK_WRONG}
        alarms += await self._service_alarms(state, membership.host, wrong_clocks)
        if problem := self._local.problem:
            remedy = "read etcd.log on that host"
            alarms.append(Alarm("warning", ClusterAlarm.MEMBER_DOWN, membership.host, problem, remedy))
        return cluster_pb2.ListAlarmsResponse(
            alarms=[cluster_pb2.Alarm(**asdict(alarm)) for alarm in sorted(set(alarms))],
            stale=state.stale,
            age_seconds=self._monitor.age_seconds if state.stale else 0.0,
            gateways_unknown=not reports.complete,
        )

    async def list_events(self, request: cluster_pb2.ListEventsRequest) -> cluster_pb2.ListEventsResponse:
        """Return the newest events after `request.after`, long-polling for up to `request.wait_seconds`.

        Raises:
            RequestError: The wait is out of range, this host is not in a cluster, or etcd is unavailable.
        """
        if not 0 <= request.wait_seconds <= WAIT_LIMIT_SECONDS:
            raise InvalidRequest(f"wait_seconds {request.wait_seconds:g} is not in 0..{WAIT_LIMIT_SECONDS:g}")
        membership = require_cluster(self._local.membership)
        deadline = Deadline(request.wait_seconds)
        while True:
            try:
                events = await read_events(self._connection.client, seconds=READ_SECONDS)
            except StoreError as error:
                raise Unavailable(f"cannot read events from etcd: {error}") from error
            new_events = [event for event in events if event.number > request.after]
            if new_events or deadline.expired:
                break
            await asyncio.sleep(min(POLL_SECONDS, deadline.remaining()))
        newest = new_events[-request.limit :] if request.limit else new_events
        return cluster_pb2.ListEventsResponse(
            cluster_uuid=membership.cluster_uuid, events=map(_event, newest)
        )

    async def _service_alarms(self, state: QuorumState, own_host: str, wrong_clocks: set[str]) -> list[Alarm]:
        """Return an alarm for each other host whose etcd responds but whose service fails a health check.

        etcd keeps running when the cluster service hangs and, under Docker, even when the service has exited.
        """
        # Skip the checks if this host's clock is wrong, because every TLS handshake would fail. The wrong
        # clock has its own alarm.
        if own_host in wrong_clocks:
            return []
        names = {member.name for member in state.live_members} - {own_host, *wrong_clocks}
        hosts = state.snapshot.hosts if state.snapshot is not None else ()
        apis = {r.host: r.addresses["api"] for r in hosts if r.host in names and "api" in r.addresses}
        results = await asyncio.gather(
            *(peer_client.is_up(self._credentials, api, SERVICE_PROBE_SECONDS) for api in apis.values())
        )
        return [service_alarm(host, apis[host]) for host, up in zip(apis, results, strict=True) if not up]

    def _known_members(self, membership: Membership) -> cluster_pb2.GetMembersResponse | None:
        """Return the last member list, unless the host's cluster or epoch has changed since."""
        cached, identity = self._cached_members, (membership.cluster_uuid, membership.announced_epoch)
        return cached if cached is not None and (cached.cluster_uuid, cached.epoch) == identity else None

    async def _probe_members(self, membership: Membership) -> cluster_pb2.GetMembersResponse:
        state = await self._monitor.observe(membership)
        if not state.members:
            raise self._no_quorum(state.error)
        response = members_response(membership, state.members, state.hosts_by_peer_url, state.leader)
        response.current = state.snapshot is not None
        for member in response.members:
            member.state = state.probes[int(member.member_id, 16)].state.value
        return response

    def _no_quorum(self, error: str | None) -> Unavailable:
        problem = self._local.problem or "see clustercli alarms and get_members"
        return Unavailable(f"{ETCD_UNAVAILABLE}: {error}; {problem}")

    async def _read_members(self, membership: Membership) -> cluster_pb2.GetMembersResponse:
        client = self._connection.client
        snapshot = await self._connection.snapshot(membership)
        members = await list_members(client)
        leader = await read_leader(client)
        hosts = {record.addresses.get("etcd_peer", ""): record.host for record in snapshot.hosts}
        return members_response(membership, members, hosts, leader.name if leader is not None else "")

    async def _local_members(self, membership: Membership) -> cluster_pb2.GetMembersResponse:
        """List the members with a serializable read, which works without quorum."""
        client: EtcdClient = self._connection.client
        try:
            members = await list_members(client, linearizable=False)
        except StoreError as error:
            raise self._no_quorum(str(error)) from error
        return members_response(membership, members, {}, "")


def members_response(
    membership: Membership, members: Iterable[Member], hosts: dict[str, str], leader: str
) -> cluster_pb2.GetMembersResponse:
    """Build the GetMembers response, with the voters before the learners.

    Args:
        membership: This host's membership, which identifies the cluster.
        members: etcd's member list.
        hosts: Host names by peer URL, needed because a member that never started has no name.
        leader: The leader's host name, or empty if unknown.
    """
    listed = [
        cluster_pb2.Member(
            host=hosts.get(member.peer_urls[0] if member.peer_urls else "", member.name),
            member_id=f"{member.id:016x}",
            client_urls=member.client_urls,
            peer_urls=member.peer_urls,
            learner=member.learner,
            started=member.started,
        )
        for member in sorted(members, key=lambda m: (m.learner, m.name, m.id))
    ]
    return cluster_pb2.GetMembersResponse(
        cluster_uuid=membership.cluster_uuid,
        cluster_name=membership.cluster_name,
        members=listed,
        leader=leader,
        epoch=membership.announced_epoch,
    )


def cluster_response(
    membership: Membership, snapshot: ClusterSnapshot, state: QuorumState
) -> cluster_pb2.GetClusterResponse:
    plan = plan_slots(snapshot.registry, snapshot.card_limit)
    reports = (state.reports[member.id] for member in state.members if member.id in state.reports)
    versions = {report.host: report.version for report in reports}
    return cluster_pb2.GetClusterResponse(
        cluster_uuid=membership.cluster_uuid,
        name=membership.cluster_name,
        leader=state.leader,
        hosts=[
            _host(record, snapshot, plan, versions.get(record.host) or Version(""))
            for record in sorted(snapshot.hosts, key=lambda record: record.host)
        ],
        etcd_quorum=cluster_pb2.EtcdQuorum(
            members=state.voters,
            tolerated_failures=state.tolerated_failures,
            learners=len(state.members) - state.voters,
        ),
        fingerprint=fingerprint(LAYOUT_VERSION, DEFAULT_NUM_DBS, plan.slots),
    )


def _host(
    record: HostRecord, snapshot: ClusterSnapshot, plan: SlotPlan, version: Version
) -> cluster_pb2.ClusterHost:
    health = {r.device: r for r in snapshot.health if r.host == record.host}
    cards = sorted((c for c in snapshot.cards if c.host == record.host), key=lambda card: card.device)
    draining = {entry.serial for entry in snapshot.registry if entry.draining}
    return cluster_pb2.ClusterHost(
        host=record.host,
        enabled=int(record.enabled),
        witness=record.witness,
        cards=[_card(card, health.get(card.device), plan, draining) for card in cards],
        addresses=record.addresses,
        release=version.release,
        commit=version.commit,
    )


def _card(
    card: CardRecord, health: HealthRecord | None, plan: SlotPlan, draining: set[str]
) -> cluster_pb2.ClusterCard:
    card_health = health if health is not None and health.xdp_serial == card.xdp_serial else None
    slot = plan.slot_of(card.xdp_serial)
    return cluster_pb2.ClusterCard(
        device=card.device,
        xdp_serial=card.xdp_serial,
        nqn=card.nqn,
        draining=card.xdp_serial in draining,
        health_xdp=int(card_health.health_xdp if card_health is not None else Health.UNKNOWN),
        reason=card_health.reason if card_health is not None else "not yet evaluated by the leader",
        since=card_health.since if card_health is not None else 0.0,
        addresses=[f"{path.transport}:{HostPort(path.traddr, int(path.trsvcid))}" for path in card.paths],
        slot=slot if slot is not None else -1,
        state=card.state,
    )


def _event(event: ClusterEvent) -> cluster_pb2.ClusterEvent:
    return cluster_pb2.ClusterEvent(
        number=event.number,
        time=event.details.time,
        host=event.host,
        kind=event.details.kind,
        subject=event.details.subject,
        text=event.details.text,
    )
