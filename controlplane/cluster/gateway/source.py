"""etcd as a gateway's source of cards."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace

from akv.v1 import dataplane_pb2
from controlplane.base.logging import get_logger
from controlplane.base.tasks import until_first, wait_for_event
from controlplane.cluster.gateway.clears import relay_clears
from controlplane.cluster.gateway.cluster_secret import ClusterSecret
from controlplane.cluster.gateway.members import MAX_MEMBERS, MemberSource
from controlplane.cluster.gateway.outages import outage_alarms
from controlplane.cluster.gateway.reader import ClusterReader
from controlplane.cluster.gateway.reports import send_reports, send_tenant_reports
from controlplane.cluster.kubernetes.api import KubernetesApi
from controlplane.etcd.snapshot import SnapshotPoller
from controlplane.gateway.config.schema import GatewayConfig
from controlplane.gateway.control import STALL_SECONDS, CardSource, ControlLoop
from controlplane.gateway.metrics import ClusterStatus, ReportFailure
from controlplane.gateway.reporter import GatewayReporter
from controlplane.gateway.state import StateError
from controlplane.model.debounce import PollLimits
from controlplane.model.plan import FIXED_LIST, GatewayPlan
from controlplane.model.view import Decision, GatewayView
from controlplane.security.renewal import CertificateRenewer
from controlplane.security.tls import ReloadingCredentials

log = get_logger("gateway")

# Minimum seconds between reads, which coalesces bursts of watch events.
MIN_READ_INTERVAL = 0.02


class EtcdCards(CardSource):
    """The cards of the cluster in `cluster_hostname`, which also gets the gateway's reports and clears."""

    def __init__(self, loop: ControlLoop) -> None:
        super().__init__(loop)
        self._pinned = loop.state.pinned_uuid()
        # The gateway accepts only the cluster whose UUID is saved in `state_dir` (the pinned cluster), unless
        # `accept_cluster_uuid` specifies another cluster.
        self._view = _new_view(loop.config, loop.config.accept_cluster_uuid or self._pinned)
        self._certificate_expiry = _certificate_expiry(loop.config)
        self._reconnect = False
        self._last_answer: float | None = None
        self._report_failure: ReportFailure | None = None
        self._pin_error: str | None = None
        self._wake = asyncio.Event()
        self._reporter = GatewayReporter()

    async def run(self, served: GatewayPlan | None) -> None:
        self._resume(served)
        await (self._follow_secret() if self._loop.config.cluster_secret else self._follow_cluster())

    def reload(self, config: GatewayConfig) -> None:
        self._certificate_expiry = _certificate_expiry(config)
        # Reconnect, because open connections would keep using the old certificate, which may soon be revoked.
        self._reconnect = config.cluster_credentials() is not None

    def on_status(self, status: dataplane_pb2.GetStatusResponse) -> None:
        # After a failed read, report even without a plan. A gateway with an incompatible release may never
        # get a plan, and the cluster needs the report to identify that gateway in an alarm.
        if self._view.plan is not None or self._view.stale is not None:
            self._reporter.update(status, self._view.plan)

    def cluster_status(self) -> ClusterStatus:
        return ClusterStatus(
            stale=self._is_stale(),
            last_answer=self._last_answer,
            slots_moved=self._view.slots_moved,
            cards_without_slot=len(self._view.surplus),
            problems=len(self._view.problems),
            certificate_expiry=self._certificate_expiry,
            error=self._view.stale,
            outages=outage_alarms(self._view.plan, self._view.snapshot) if self._view.plan else {},
            report_failure=self._report_failure,
        )

    def _on_report_outcome(self, error: str | None) -> None:
        self._report_failure = None if error is None else ReportFailure(time.time(), error)

    def _resume(self, served: GatewayPlan | None) -> None:
        """Until etcd answers, use the dataplane's plan, or else a saved plan from the expected cluster."""
        if served is not None and served.cluster_uuid != FIXED_LIST:
            self._view.adopt(served)
            log.info("Plan continued", fingerprint=served.fingerprint)
        elif (saved := self._loop.saved_plan.load()) and saved.cluster_uuid == self._view.cluster_uuid:
            saved = replace(saved, num_dbs=self._loop.config.num_dbs)
            self._view.adopt(saved)
            log.info("Saved plan restored", fingerprint=saved.fingerprint, cards=len(saved.cards))
        if self._view.plan is not None:
            self._loop.resolver.set_plan(self._view.plan)

    async def _follow_secret(self) -> None:
        """Poll the cluster that issued the credentials in `cluster_secret`.

        If the Secret receives another cluster's credentials, switch to that cluster.
        """
        secret = ClusterSecret(self._loop.config, KubernetesApi(), self._loop.settings.request_reload)

        async def follow_clusters() -> None:
            await secret.wait_cluster_change(None)
            while True:
                uuid = self._loop.pusher.accepted_uuid = secret.cluster_uuid
                if uuid != self._view.cluster_uuid:
                    self._view = _new_view(self._loop.config, uuid)
                    self._last_answer = None
                await until_first(self._follow_cluster(), secret.wait_cluster_change(uuid))

        await until_first(secret.run(self._is_stale), follow_clusters())

    async def _follow_cluster(self) -> None:
        config = self._loop.config
        log.info("Using cluster mode", hosts=[str(host) for host in config.cluster_hosts()])
        seconds = config.cluster_etcd_timeout_ms / 1000
        files = config.cluster_credentials()
        credentials = ReloadingCredentials(files) if files is not None else None
        hosts = MemberSource(config.cluster_hosts(), seconds, credentials)
        reader = ClusterReader(hosts, self._view, seconds, self._wake)
        work = [
            self._poll(reader),
            reader.run_member_refresh(config.cluster_poll_ms / 1000),
            send_reports(self._reporter, hosts, self._on_report_outcome),
            send_tenant_reports(self._reporter.tenants, hosts),
            relay_clears(self._loop.dataplane, hosts),
        ]
        if files is not None and not config.cluster_secret:
            work.append(CertificateRenewer(files, config.cluster_hosts()).run())
        try:
            await until_first(*work)
        finally:
            await reader.close()

    def _is_stale(self) -> bool:
        return self._view.stale is not None or self._last_answer is None

    async def _poll(self, reader: ClusterReader) -> None:
        """Read the cluster once per poll interval, and earlier when the etcd watch reports a change."""
        interval = self._loop.config.cluster_poll_ms / 1000
        next_poll = time.monotonic()
        allowed = interval + _longest_read(self._loop.config) + STALL_SECONDS
        while True:
            self._loop.watchdog.feed("cluster reader", allowed)
            if self._reconnect:
                self._reconnect = False
                await reader.close()
            start = time.monotonic()
            is_poll = start >= next_poll
            if is_poll:
                next_poll = start + interval
            self._wake.clear()
            self._apply_decision(await reader.read(start, is_poll))
            await asyncio.sleep(MIN_READ_INTERVAL)
            await wait_for_event(self._wake, max(0.0, next_poll - time.monotonic()))

    def _apply_decision(self, decision: Decision) -> None:
        for event in decision.events:
            getattr(log, event.level)(event.text, **event.fields)
        if decision.stale is None:
            self._last_answer = time.time()
            self._pin()
        if decision.changed and self._view.plan is not None:
            self._loop.resolver.set_plan(self._view.plan)
        if decision.events:
            self._loop.status.touch()

    def _pin(self) -> None:
        """Persist the cluster UUID. A failed write is retried after the next successful read from etcd."""
        uuid = self._view.cluster_uuid
        if uuid is None or uuid == self._pinned:
            return
        try:
            self._loop.state.pin(uuid)
        except StateError as error:
            self._report_pin_error(str(error))
            return
        self._pinned = uuid
        self._pin_error = None
        log.info("Cluster pinned", cluster_uuid=uuid)

    def _report_pin_error(self, error: str) -> None:
        if error != self._pin_error:
            self._pin_error = error
            log.error("Cluster can't be pinned", error=error)


def _certificate_expiry(config: GatewayConfig) -> dict[str, float]:
    files = config.cluster_credentials()
    return files.expiry_times() if files is not None else {}


def _longest_read(config: GatewayConfig) -> float:
    """Return a cluster read's worst-case seconds, in which every DNS lookup and every RPC times out."""
    hosts = len(config.cluster_hosts())
    calls = hosts * (2 * hosts + MAX_MEMBERS * SnapshotPoller.MAX_CALLS)
    return calls * config.cluster_etcd_timeout_ms / 1000


def _new_view(config: GatewayConfig, cluster_uuid: str | None) -> GatewayView:
    limits = PollLimits(config.cluster_sick_polls, config.cluster_absent_polls, config.cluster_poll_ms / 1000)
    return GatewayView(limits, config.num_dbs, cluster_uuid)
