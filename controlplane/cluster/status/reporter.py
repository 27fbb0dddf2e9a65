"""Publish this host's peer connectivity and alarms, so that every host can show them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from controlplane.base.logging import get_logger
from controlplane.base.request_errors import RequestError
from controlplane.base.security.credentials import CredentialsError
from controlplane.base.security.http_tls import HttpTls
from controlplane.cluster.etcd.connection import EtcdConnection
from controlplane.cluster.etcd.member_file import Membership
from controlplane.cluster.membership.connectivity import probe_peers
from controlplane.cluster.membership.supervisor import MemberSupervisor
from controlplane.cluster.periodic import ChangeDetector
from controlplane.cluster.status.quorum import QuorumMonitor
from controlplane.model.alarms import Alarm
from controlplane.store.errors import StoreError
from controlplane.store.host_reports import HostReport, write_report

AlarmSource = Callable[[], Iterable[Alarm]]

log = get_logger("status")


class HostReporter:
    """Keeps this host's `HostReport` up to date. `tls` is None in insecure-loopback mode."""

    def __init__(
        self,
        supervisor: MemberSupervisor,
        connection: EtcdConnection,
        monitor: QuorumMonitor,
        tls: HttpTls | None,
        host_alarms: Sequence[AlarmSource],
        leader_alarms: AlarmSource,
    ) -> None:
        self._supervisor = supervisor
        self._connection = connection
        self._monitor = monitor
        self._tls = tls
        self._host_alarms = host_alarms
        self._leader_alarms = leader_alarms
        self._log_dedup = ChangeDetector()

    async def cycle(self) -> None:
        """Observe, probe and write. Failures are logged once and retried in the next cycle."""
        membership = self._supervisor.membership
        if membership is None or membership.phase != "member" or self._supervisor.address_changed:
            return
        try:
            await self._report(membership)
        except (StoreError, RequestError, CredentialsError) as error:
            if self._log_dedup.changed(type(error).__name__):
                log.warning("host report not written", reason=str(error))
        else:
            self._log_dedup.reset()

    async def _report(self, membership: Membership) -> None:
        state = await self._monitor.observe(membership)
        if state.snapshot is None:
            return
        peers = [member for member in state.live_members if member.id != membership.member_id]
        reached = await probe_peers(peers, self._tls)
        report = HostReport(
            membership.host,
            membership.member_id,
            reachable=tuple(sorted(peer for peer in reached if reached[peer])),
            unreachable=tuple(sorted(peer for peer in reached if not reached[peer])),
            alarms=tuple(sorted(alarm for source in self._host_alarms for alarm in source())),
            leader_alarms=tuple(sorted(self._leader_alarms())),
        )
        if report != state.reports.get(membership.member_id):
            await write_report(self._connection.client, report)
