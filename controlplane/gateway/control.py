"""Main loop of `akv-control`: reads the cluster, computes plans and pushes them to the dataplane."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path

from akv.v1 import dataplane_pb2
from controlplane.base.backoff import Backoff
from controlplane.base.logging import get_logger, log_start
from controlplane.base.probes import Watchdog, serve_probes
from controlplane.base.tasks import until_first, wait_for_event
from controlplane.cluster.gateway.clears import relay_clears
from controlplane.cluster.gateway.cluster_secret import ClusterSecret
from controlplane.cluster.gateway.members import MAX_MEMBERS, MemberSource
from controlplane.cluster.gateway.reader import ClusterReader
from controlplane.cluster.kubernetes.api import KubernetesApi
from controlplane.etcd.snapshot import SnapshotPoller
from controlplane.gateway.card_names import CardResolver
from controlplane.gateway.config.checks import CONTROL_CHECKS, check_machine, check_validity
from controlplane.gateway.config.reload import ConfigSource
from controlplane.gateway.config.schema import ConfigError, GatewayConfig, StorageDevice
from controlplane.gateway.dataplane import CALL_SECONDS, DataplaneClient, DataplaneError
from controlplane.gateway.metrics import GatewayStatus
from controlplane.gateway.pusher import PlanPusher
from controlplane.gateway.reporter import GatewayReporter
from controlplane.gateway.saved_plan import SavedPlan
from controlplane.gateway.state import StateDir, StateError
from controlplane.gateway.status import IDLE_SECONDS, StatusWriter
from controlplane.model.cards import RegistryEntry
from controlplane.model.debounce import PollLimits
from controlplane.model.nvme import CardPath
from controlplane.model.plan import FIXED_LIST, Event, GatewayPlan, fixed_plan
from controlplane.model.view import Decision, GatewayView
from controlplane.security.renewal import CertificateRenewer
from controlplane.security.tls import ReloadingCredentials

log = get_logger("gateway")

# Time to wait at startup for the dataplane's current plan.
ADOPT_SECONDS = 2.0
# Minimum seconds between reads, which coalesces bursts of watch events.
MIN_READ_INTERVAL = 0.02
# The liveness probe fails if a periodic task exceeds its longest expected cycle by this many seconds.
STALL_SECONDS = 30.0

Clock = Callable[[], float]


@dataclass
class ControlProcess:
    """Owns the cluster reader, plan pusher and status writer of one gateway."""

    source: ConfigSource
    state: StateDir
    clock: Clock = time.monotonic
    stop: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def config(self) -> GatewayConfig:
        return self.source.config

    def __post_init__(self) -> None:
        config = self.config
        self._pinned = self.state.pinned_uuid()
        self._dataplane = DataplaneClient(config.dataplane_socket)
        self._pusher = PlanPusher(
            self._dataplane,
            Backoff(0.1, 5.0),
            config.accept_cluster_uuid,
            self._plan_changed,
        )
        self._status = StatusWriter(
            Path(config.status_file), self._dataplane, self._build_status, self._on_status
        )
        # The gateway accepts only the cluster whose UUID is saved in `state_dir` (the pinned cluster), unless
        # `accept_cluster_uuid` specifies another cluster.
        self._view = GatewayView(_limits(config), config.num_dbs, config.accept_cluster_uuid or self._pinned)
        self._resolver = CardResolver(self._publish)
        self._plan: GatewayPlan | None = None
        self._saved = SavedPlan(Path(config.state_dir))
        self._watchdog = Watchdog(self.clock)
        self._certificate_expiry = _certificate_expiry(config)
        self._started = time.time()
        self._reconnect = False
        self._last_answer: float | None = None
        self._pin_error: str | None = None
        self._wake = asyncio.Event()
        self._reporter = GatewayReporter()

    async def run(self) -> None:
        """Run until `stop` is set.

        Raises:
            ProbeAddressError: The `metrics` address cannot be bound.
        """
        config = self.config
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._dataplane.close)
            await stack.enter_async_context(
                serve_probes(
                    config.metrics,
                    self._watchdog.problem,
                    self.stop,
                    lambda: self._status.text,
                    has_started=lambda: self._status.has_shown_plan,
                )
            )
            log_start()
            served = await self._served_plan()
            work = [
                self._resolver.run(),
                self._pusher.run(),
                self._status.run(),
                self._saved.run(),
                self.source.watch(self._reload),
            ]
            if config.storage_devices is not None:
                self._resolver.remember(served or self._saved.load())
                self._use_fixed_list(config)
            else:
                self._resume(served)
                work.append(self._follow_secret() if config.cluster_secret else self._follow_cluster())
            await until_first(*work, self.stop.wait())

    async def _served_plan(self) -> GatewayPlan | None:
        try:
            return (await self._dataplane.get_plan(ADOPT_SECONDS)).plan
        except DataplaneError as error:
            log.info("Dataplane not ready yet", error=str(error))
            return None

    def _resume(self, served: GatewayPlan | None) -> None:
        """Until etcd answers, use the dataplane's plan, or else a saved plan from the expected cluster."""
        if served is not None and served.cluster_uuid != FIXED_LIST:
            self._view.adopt(served)
            log.info("Plan continued", fingerprint=served.fingerprint)
        elif (saved := self._saved.load()) and saved.cluster_uuid == self._view.cluster_uuid:
            saved = replace(saved, num_dbs=self.config.num_dbs)
            self._view.adopt(saved)
            log.info("Saved plan restored", fingerprint=saved.fingerprint, cards=len(saved.cards))
        if self._view.plan is not None:
            self._resolver.set_plan(self._view.plan)
        self._status.touch()

    def _use_fixed_list(self, config: GatewayConfig) -> None:
        plan = plan_for_devices(config.storage_devices or (), config.num_dbs)
        log.info("Using a fixed list of cards", cards=len(plan.cards), fingerprint=plan.fingerprint)
        self._resolver.set_plan(plan)

    async def _reload(self, config: GatewayConfig) -> None:
        if problems := check_machine(config, (*CONTROL_CHECKS, check_validity)):
            raise ConfigError(self.source.path.name, problems)
        if config.storage_devices != self.config.storage_devices:
            self._use_fixed_list(config)
        self._certificate_expiry = _certificate_expiry(config)
        # Reconnect, because open connections would keep using the old certificate, which may soon be revoked.
        self._reconnect = config.cluster_credentials() is not None
        self._status.touch()

    async def _follow_secret(self) -> None:
        """Poll the cluster that issued the credentials in `cluster_secret`.

        If the Secret receives another cluster's credentials, switch to that cluster.
        """
        secret = ClusterSecret(self.config, KubernetesApi(), self.source.request_reload)

        async def follow_clusters() -> None:
            await secret.wait_cluster_change(None)
            while True:
                uuid = self._pusher.accepted_uuid = secret.cluster_uuid
                if uuid != self._view.cluster_uuid:
                    self._view = GatewayView(_limits(self.config), self.config.num_dbs, uuid)
                    self._last_answer = None
                await until_first(self._follow_cluster(), secret.wait_cluster_change(uuid))

        await until_first(secret.run(self._is_stale), follow_clusters())

    async def _follow_cluster(self) -> None:
        config = self.config
        log.info("Using cluster mode", hosts=[str(host) for host in config.cluster_hosts()])
        seconds = config.cluster_etcd_timeout_ms / 1000
        files = config.cluster_credentials()
        credentials = ReloadingCredentials(files) if files is not None else None
        source = MemberSource(config.cluster_hosts(), seconds, credentials)
        reader = ClusterReader(source, self._view, seconds, self._wake)
        work = [
            self._poll(reader),
            reader.run_member_refresh(config.cluster_poll_ms / 1000),
            self._reporter.run(source),
            relay_clears(self._dataplane, source),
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
        interval = self.config.cluster_poll_ms / 1000
        next_poll = self.clock()
        allowed = interval + _longest_read(self.config) + STALL_SECONDS
        while True:
            self._watchdog.feed("cluster reader", allowed)
            if self._reconnect:
                self._reconnect = False
                await reader.close()
            start = self.clock()
            is_poll = start >= next_poll
            if is_poll:
                next_poll = start + interval
            self._wake.clear()
            self._apply_decision(await reader.read(start, is_poll))
            await asyncio.sleep(MIN_READ_INTERVAL)
            await wait_for_event(self._wake, max(0.0, next_poll - self.clock()))

    def _apply_decision(self, decision: Decision) -> None:
        for event in decision.events:
            _log(event)
        if decision.stale is None:
            self._last_answer = time.time()
            self._pin()
        if decision.changed and self._view.plan is not None:
            self._resolver.set_plan(self._view.plan)
        if decision.events:
            self._status.touch()

    def _pin(self) -> None:
        """Persist the cluster UUID. A failed write is retried after the next successful read from etcd."""
        uuid = self._view.cluster_uuid
        if uuid is None or uuid == self._pinned:
            return
        try:
            self.state.pin(uuid)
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

    def _publish(self, plan: GatewayPlan) -> None:
        self._plan = plan
        self._pusher.set_plan(plan)
        self._saved.save(plan)
        self._status.touch()

    def _on_status(self, response: dataplane_pb2.GetStatusResponse | DataplaneError) -> None:
        self._pusher.on_status(response)
        if isinstance(response, DataplaneError):
            return
        self._resolver.set_connected(card.serial for card in response.cards if card.state == "live")
        # After a failed read, report even without a plan. A gateway with an incompatible release may never
        # get a plan, and the cluster needs the report to identify that gateway in an alarm.
        if self._view.plan is not None or self._view.stale is not None:
            self._reporter.update(response, self._view.plan)

    def _plan_changed(self) -> None:
        self._status.touch()

    def _build_status(self, dataplane: dataplane_pb2.GetStatusResponse | None) -> GatewayStatus:
        self._watchdog.feed("status writer", IDLE_SECONDS + CALL_SECONDS + STALL_SECONDS)
        view = self._view
        return GatewayStatus(
            plan=self._plan,
            cluster_mode=self.config.cluster_hostname is not None,
            stale=self._is_stale(),
            last_answer=self._last_answer,
            slots_moved=view.slots_moved,
            cards_without_slot=len(view.surplus),
            problems=len(view.problems),
            plan_in_sync=self._pusher.in_sync,
            dataplane=dataplane,
            certificate_expiry=self._certificate_expiry,
            reload_failed=self.source.reload_failed,
            started=self._started,
            written=time.time(),
        )


def plan_for_devices(devices: Sequence[StorageDevice], num_dbs: int) -> GatewayPlan:
    """Build the plan for `storage_devices`, in which entries with one serial are the paths of one card."""
    nqns = {device.serial: device.nqn for device in devices}
    cards = []
    for number, (serial, nqn) in enumerate(nqns.items()):
        paths = (
            CardPath(d.transport, d.traddr, d.trsvcid, d.insecure_skip_verify)
            for d in devices
            if d.serial == serial
        )
        cards.append((RegistryEntry(serial, nqn, "", number), tuple(dict.fromkeys(paths))))
    return fixed_plan(cards, num_dbs)


def _certificate_expiry(config: GatewayConfig) -> dict[str, float]:
    files = config.cluster_credentials()
    return files.expiry_times() if files is not None else {}


def _longest_read(config: GatewayConfig) -> float:
    """Return a cluster read's worst-case seconds, in which every DNS lookup and every RPC times out."""
    hosts = len(config.cluster_hosts())
    calls = hosts * (2 * hosts + MAX_MEMBERS * SnapshotPoller.MAX_CALLS)
    return calls * config.cluster_etcd_timeout_ms / 1000


def _limits(config: GatewayConfig) -> PollLimits:
    return PollLimits(config.cluster_sick_polls, config.cluster_absent_polls, config.cluster_poll_ms / 1000)


def _log(event: Event) -> None:
    getattr(log, event.level)(event.text, **event.fields)
