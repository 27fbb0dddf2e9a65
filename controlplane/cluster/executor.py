"""Run the actions that `decide` returns. `decision.actions` documents the result of each action."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from controlplane.base.backoff import Backoff
from controlplane.base.files import replace_durably
from controlplane.base.logging import get_logger
from controlplane.base.request_errors import RequestError
from controlplane.base.version import package_commit, package_version
from controlplane.cluster.cards.discovery import CardDiscovery
from controlplane.cluster.decision import actions
from controlplane.cluster.decision.reconcile import CHANGE_LEASE_SECONDS
from controlplane.cluster.etcd import maintenance
from controlplane.cluster.etcd.binary import EtcdBinaryError
from controlplane.cluster.etcd.connection import EtcdConnection
from controlplane.cluster.etcd.member_file import Membership
from controlplane.cluster.etcd.runner import (
    RESTORED_DIR,
    EtcdConfig,
    EtcdExit,
    EtcdRunner,
    EtcdRunnerError,
    archive_data,
    delete_data,
)
from controlplane.cluster.health.updater import HealthUpdater
from controlplane.cluster.membership import peer_client
from controlplane.cluster.membership.bootstrap import write_initial_records
from controlplane.cluster.membership.changes import apply_change
from controlplane.cluster.membership.connectivity import Link, probe_peer
from controlplane.cluster.membership.local import LocalMember
from controlplane.cluster.membership.monitor import QuorumMonitor
from controlplane.cluster.monitoring.scrape_config import ScrapeConfigWriter
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.security.issuer import Issuer
from controlplane.cluster.settings import ClusterSettings
from controlplane.etcd.election import Leadership, LeadershipLost, campaign
from controlplane.etcd.errors import StoreError
from controlplane.etcd.host_reports import HostReport, write_report
from controlplane.etcd.lease import Lease
from controlplane.etcd.membership import Member
from controlplane.etcd.membership_records import clear_join
from controlplane.model.alarms import Alarm
from controlplane.model.versions import Version
from controlplane.security.credentials import CredentialsError
from controlplane.security.http_tls import HttpTls

# TTL of the leader's lease, which is renewed after a third of the TTL. The remaining two thirds must cover
# CHANGE_LEASE_SECONDS.
LEASE_SECONDS = 5
_DEFRAGMENT_AT_START = {"experimental-bootstrap-defrag-threshold-megabytes": "1"}

# The failures that `decide` handles. Any other exception is a bug.
ACTION_ERRORS = (StoreError, RequestError, CredentialsError, EtcdBinaryError, EtcdRunnerError, OSError)

log = get_logger("executor")


@dataclass
class Executor:
    """Dispatches each action to the component of the service that implements it.

    Attributes:
        tls: Credentials for probing peer URLs, or None in insecure-loopback mode.
        host_alarms: Returns the alarms about this host, which are published in its `HostReport`.
        leader_alarms: Returns the alarms that are published only while this host is the leader.
        leadership: This host's term and lease from a successful `Campaign` until `Resign`, otherwise None.
    """

    settings: ClusterSettings
    local: LocalMember
    runner: EtcdRunner
    connection: EtcdConnection
    credentials: HostCredentials
    tls: HttpTls | None
    issuer: Issuer
    monitor: QuorumMonitor
    discovery: CardDiscovery
    monitoring: ScrapeConfigWriter
    health: HealthUpdater
    host_alarms: Callable[[], Iterable[Alarm]]
    leader_alarms: Callable[[], Iterable[Alarm]]
    leadership: Leadership | None = None

    def __post_init__(self) -> None:
        self._stop_requested = asyncio.Event()
        connection, credentials, data_dir = self.connection, self.credentials, self.settings.data_dir
        self._handlers: dict[type[actions.Action], Callable[[Any], Awaitable[object]]] = {
            actions.ReadCluster: lambda a: self.monitor.read(a.membership),
            actions.ProbeLocalMember: lambda _: connection.local_status(),
            actions.ProbeMember: lambda a: self.monitor.probe(a.member),
            actions.ProbeService: lambda a: peer_client.is_up(credentials, a.api),
            actions.ExchangeEpoch: lambda a: peer_client.exchange_epoch(
                self.settings, credentials, a.membership, a.peer
            ),
            actions.CheckClock: self._check_clock,
            actions.ListCards: lambda _: self.discovery.list_cards(),
            actions.SaveMembership: self._save_membership,
            actions.RunEtcd: self._run_etcd,
            actions.StopEtcd: self._stop_etcd,
            actions.ArchiveData: lambda a: asyncio.to_thread(_replace_data, data_dir, a.membership),
            actions.DeleteData: lambda _: asyncio.to_thread(delete_data, data_dir),
            actions.RequestMember: lambda a: peer_client.request_member(
                self.settings, credentials, a.membership, a.peer
            ),
            actions.Bootstrap: lambda a: write_initial_records(
                self.settings, connection, self.issuer, a.membership
            ),
            actions.PublishCards: lambda a: self.discovery.publish(a.snapshot, a.cards),
            actions.PublishReport: self._publish_report,
            actions.WriteMonitoringFiles: lambda a: self.monitoring.write(a.snapshot),
            actions.Campaign: self._campaign,
            actions.Resign: lambda _: self._resign(),
            actions.UpdateHealth: lambda a: self.health.run(
                connection.client, self._leadership_of(a), a.snapshot, a.warming_up
            ),
            actions.ClearJoins: self._clear_joins,
            actions.ChangeMembership: lambda a: apply_change(
                connection.client, self._leadership_of(a), a.change, a.handover, CHANGE_LEASE_SECONDS
            ),
            actions.Compact: lambda _: maintenance.compact_history(connection.client),
            actions.Defragment: lambda a: maintenance.defragment_member(connection.client, a.member),
            actions.Disarm: lambda _: maintenance.disarm_nospace(connection.client),
        }

    async def run(self, action: actions.Action) -> object:
        """Run an action and return its result. Raises one of ACTION_ERRORS."""
        if isinstance(action, actions.MemberAction) and not isinstance(action, actions.RunEtcd):
            await self.runner.stop()  # a container may have outlived a previous run of the service
        return await self._handlers[type(action)](action)

    async def close(self) -> None:
        """Resign the leadership while etcd is still running, then stop etcd."""
        await self._resign()
        await self._try_stop()

    async def _check_clock(self, _: actions.CheckClock) -> bool:
        return not self.credentials.alarms()

    async def _save_membership(self, action: actions.SaveMembership) -> None:
        if self.local.membership != action.old:
            raise RequestError("a request has replaced member.json meanwhile")
        self.local.save(action.new)

    async def _run_etcd(self, action: actions.RunEtcd) -> EtcdExit | None:
        self._stop_requested.clear()
        try:
            await self.runner.start(self._etcd_config(action))
        except EtcdRunnerError:  # stop etcd, in case a start that timed out took effect
            with suppress(EtcdRunnerError):
                await self.runner.stop()
            raise
        exited = asyncio.create_task(self.runner.wait())
        stopped = asyncio.create_task(self._stop_requested.wait())
        try:
            await asyncio.wait({exited, stopped}, return_when=asyncio.FIRST_COMPLETED)
            if exited.done():
                return exited.result()
        finally:
            exited.cancel()
            stopped.cancel()
        backoff = Backoff(0.3, 5.0)
        while True:
            if await self._try_stop():
                return None
            # The stop fails while the Docker daemon is down. etcd may still be using its data directory, so
            # this action must not complete yet.
            await asyncio.sleep(backoff.next())

    async def _try_stop(self) -> bool:
        try:
            await self.runner.stop()
        except EtcdRunnerError as error:
            log.warning("cannot stop etcd", reason=str(error))
            return False
        return True

    async def _stop_etcd(self, _: actions.StopEtcd) -> None:
        self._stop_requested.set()

    def _etcd_config(self, action: actions.RunEtcd) -> EtcdConfig:
        settings, membership = self.settings, action.membership
        listen = {
            "listen-client-urls": settings.listen_client_url,
            "listen-peer-urls": settings.listen_peer_url,
        }
        return EtcdConfig(
            name=settings.host,
            client_url=settings.client_url,
            peer_url=settings.peer_url,
            data_dir=settings.data_dir,
            log_dir=settings.log_dir,
            initial_cluster=membership.initial_cluster,
            state="new" if membership.phase == "creating" else "existing",
            token=membership.cluster_uuid,
            quota_bytes=settings.etcd_quota_bytes,
            flags=listen
            | self.credentials.etcd_flags()
            | (_DEFRAGMENT_AT_START if action.defragment else {}),
            readonly_dirs=(settings.pki_dir,) if self.credentials.secure else (),
        )

    async def _publish_report(self, action: actions.PublishReport) -> None:
        # Skip the peer probes if this host's clock is wrong: TLS would fail even with healthy peers.
        peers = () if self.credentials.alarms() else action.peers
        links = sorted(
            zip((peer.id for peer in peers), await asyncio.gather(*map(self._link_to, peers)), strict=True)
        )
        report = HostReport(
            action.membership.host,
            action.membership.member_id,
            reachable=tuple(peer for peer, link in links if link is Link.OPEN),
            unreachable=tuple(peer for peer, link in links if link in {Link.BLOCKED, Link.REJECTED}),
            rejected=tuple(peer for peer, link in links if link is Link.REJECTED),
            alarms=tuple(sorted(self.host_alarms())),
            leader_alarms=tuple(sorted(self.leader_alarms())) if self.leadership is not None else (),
            version=Version(package_version(), package_commit()),
        )
        await write_report(self.connection.client, report)
        await self.issuer.record_host_certificate()

    async def _link_to(self, peer: Member) -> Link | None:
        """Probe whether a member's peer URL is reachable. Return None if the result is inconclusive.

        A failure is reported only if the member responds on its client URL and a second probe also fails.
        """
        if await probe_peer(peer, self.tls) is Link.OPEN:
            return Link.OPEN
        return await probe_peer(peer, self.tls) if (await self.monitor.probe(peer)).responsive else None

    async def _campaign(self, _: actions.Campaign) -> None:
        client = self.connection.client
        lease = await Lease.grant(client, LEASE_SECONDS)
        try:
            self.leadership = await campaign(client, lease, self.settings.host)
        finally:
            if self.leadership is None:
                await lease.close()

    async def _resign(self) -> None:
        leadership, self.leadership = self.leadership, None
        if leadership is not None:
            await leadership.lease.close()

    def _leadership_of(self, action: actions.LeaderAction) -> Leadership:
        if self.leadership is None or self.leadership.term != action.term:
            raise LeadershipLost(f"term {action.term} has ended")
        return self.leadership

    async def _clear_joins(self, action: actions.ClearJoins) -> None:
        for host in action.hosts:
            await clear_join(self.connection.client, host, self._leadership_of(action))


def _replace_data(data_dir: Path, membership: Membership) -> None:
    """Archive the old data and, in a restore, put the new data in its place. Safe to repeat."""
    if membership.phase != "restoring":
        archive_data(data_dir)
    elif (data_dir / RESTORED_DIR).exists():
        archive_data(data_dir)
        replace_durably(data_dir / RESTORED_DIR, data_dir / "member")
