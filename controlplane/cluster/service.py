"""Wire up the parts of the cluster service, run their periodic tasks and shut them down."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Protocol

import grpc

from controlplane.base.addresses import HostPort
from controlplane.base.card_cli import CardCli
from controlplane.base.files import try_lock
from controlplane.base.identify import CardIdentifier
from controlplane.base.logging import get_logger
from controlplane.base.security.credentials import CredentialFiles
from controlplane.base.security.http_tls import HttpTls
from controlplane.cluster.api.cache_service import CacheServicer
from controlplane.cluster.api.gateway_reports import GatewayReports
from controlplane.cluster.api.handlers import OperatorServicer, PkiServicer
from controlplane.cluster.api.queries import ClusterQueries
from controlplane.cluster.api.recovery_service import RecoveryServicer
from controlplane.cluster.api.server import ClusterServer, Listeners, Registration
from controlplane.cluster.cards.admin import CardsAdmin
from controlplane.cluster.cards.discovery import CardDiscovery
from controlplane.cluster.cards.serial_check import SerialChecker
from controlplane.cluster.cards.usage import CardUsageReader
from controlplane.cluster.doctor.host_doctor import HostDoctor
from controlplane.cluster.doctor.peer_checks import run_preflight
from controlplane.cluster.etcd.binary import find_etcd
from controlplane.cluster.etcd.connection import EtcdConnection
from controlplane.cluster.etcd.member_file import MembershipFile
from controlplane.cluster.etcd.nospace import NospaceRecovery
from controlplane.cluster.etcd.runner import EtcdRunner, ProcessRunner
from controlplane.cluster.events import EventLog
from controlplane.cluster.health.updater import HealthUpdater
from controlplane.cluster.leader import Leader
from controlplane.cluster.membership.admin import HostsAdmin
from controlplane.cluster.membership.bootstrap import ClusterBootstrapper, ClusterJoiner
from controlplane.cluster.membership.supervisor import MemberSupervisor
from controlplane.cluster.monitoring.metric_sources import ExporterSource, MetricSource, PrometheusSource
from controlplane.cluster.monitoring.scrape_config import ScrapeConfigWriter
from controlplane.cluster.periodic import run_periodically
from controlplane.cluster.recovery.admin import RecoveryAdmin
from controlplane.cluster.recovery.fencing import EXCHANGE_SECONDS, EpochFence
from controlplane.cluster.security.authorization import Authorizer
from controlplane.cluster.security.enrollment import EnrollServer
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.security.issuer import Issuer, Revocations
from controlplane.cluster.settings import DOCKER, MTLS, ClusterSettings
from controlplane.cluster.status.quorum import QuorumMonitor
from controlplane.cluster.status.reporter import HostReporter
from controlplane.model.alarms import Alarm
from controlplane.model.events import RecordEvent
from controlplane.store.election import ElectionState

LOCK_FILE = "lock"

BOOTSTRAP_SECONDS = 1.0
METRICS_SECONDS = 2.0
EVENTS_SECONDS = 5.0
REPORT_SECONDS = 2.0
# A sample older than this many scrape intervals is stale.
STALE_AFTER_SCRAPES = 3

log = get_logger("service")


class ServicePlugin(Protocol):
    """An extra service, such as the fleet service, that shares the gRPC server and the election."""

    @property
    def registrations(self) -> Sequence[Registration]:
        """The services to add to the host's server."""

    def alarms(self) -> list[Alarm]:
        """Return the standing alarms of the plugin on this host."""

    async def run(self, election_state: Callable[[], ElectionState], record_event: RecordEvent) -> None:
        """Run until cancelled. `election_state` returns the host's current view of the election."""


class AlreadyRunningError(Exception):
    """Another awide-cluster process holds the state directory."""


@contextlib.contextmanager
def lock_state_dir(state_dir: Path) -> Iterator[None]:
    """Lock the state directory, so that a second instance cannot take over the socket or etcd's data.

    Raises:
        AlreadyRunningError: The directory is locked.
        OSError: The lock file cannot be created.
    """
    state_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    lock = try_lock(state_dir / LOCK_FILE)
    if lock is None:
        raise AlreadyRunningError(
            f"another awide-cluster is using {state_dir}: stop it first, or choose another AWC_STATE_DIR"
        )
    try:
        yield
    finally:
        os.close(lock)


class HostOperations:
    """Implements `api.handlers.Operations` by delegation."""

    def __init__(self, queries: ClusterQueries, joiner: ClusterJoiner, hosts: HostsAdmin) -> None:
        self.get_members = queries.get_members
        self.get_cluster = queries.get_cluster
        self.create_cluster = joiner.create_cluster
        self.add_node = joiner.add_node
        self.join_cluster = hosts.join_cluster
        self.remove_node = hosts.remove_node


class ClusterService:
    """The cluster service of one host.

    Raises:
        MembershipFileError: member.json is invalid.
        EtcdBinaryError: etcd is missing or too old.
    """

    def __init__(
        self,
        settings: ClusterSettings,
        host_credentials: HostCredentials,
        plugins: Sequence[ServicePlugin] = (),
    ) -> None:
        self._settings = settings
        self._plugins = plugins
        self._credentials = host_credentials
        self._connection = EtcdConnection(settings.client_url, self._credentials.etcd_credentials())
        self._metrics = _metric_source(settings)
        etcd_runner = _runner(settings)
        self._supervisor = MemberSupervisor(
            settings,
            etcd_runner,
            MembershipFile(settings.state_dir),
            self._connection.probe_local_member,
            self._credentials,
        )
        self._issuer = Issuer(settings, self._credentials, self._connection)
        self._bootstrapper = ClusterBootstrapper(
            settings, self._supervisor, self._connection, self._issuer.secure_cluster
        )
        self._events = EventLog(settings.host, self._connection)
        self._nospace = NospaceRecovery(
            settings, self._connection, self._events, self._supervisor.restart_to_defragment
        )
        health = HealthUpdater(self._metrics, self._events)
        self._leader = Leader(
            settings, self._supervisor, self._connection, health, self._events, self._credentials
        )
        self._monitoring = ScrapeConfigWriter(settings, self._supervisor, self._connection)
        cli = CardCli(settings.card_cli, min(5.0, max(1.0, settings.cycle_seconds)))
        identifier = CardIdentifier(dhchap_secret_file=settings.dhchap_secret_file)
        self._checker = SerialChecker(identifier)
        self._discovery = CardDiscovery(
            settings, self._supervisor, self._connection, cli, self._checker, self._events
        )
        self._joiner = ClusterJoiner(
            settings, self._supervisor, self._credentials, self._issuer, self._connection
        )
        monitor = QuorumMonitor(self._connection)
        self._reports = GatewayReports(self._election_state, self._credentials.channel)
        queries = ClusterQueries(
            self._supervisor, self._connection, monitor, self._credentials, self._reports
        )
        hosts = HostsAdmin(self._supervisor, self._connection, self._events, secure=self._credentials.secure)
        self._operations = HostOperations(queries, self._joiner, hosts)
        alarms = [self._discovery.alarms, hosts.alarms, *(plugin.alarms for plugin in plugins)]
        self._reporter = HostReporter(
            self._supervisor, self._connection, monitor, _http_tls(settings), alarms, self._leader.alarms
        )
        operator = OperatorServicer(
            settings.host,
            CardsAdmin(self._supervisor, self._connection, self._events),
            queries,
            HostDoctor(settings, self._supervisor, cli, self._credentials, queries.list_alarms),
            CardUsageReader(self._supervisor, self._connection, identifier),
        )
        self._fence = EpochFence(settings, self._supervisor, self._credentials)
        recovery = RecoveryAdmin(
            settings, self._supervisor, self._credentials, monitor, self._fence, self._events
        )
        self._registrations = (
            RecoveryServicer(settings.host, recovery, self._fence).register,
            *(register for plugin in plugins for register in plugin.registrations),
            operator.register,
            CacheServicer(
                settings.host, self._supervisor, self._connection, self._events, self._reports
            ).register,
            PkiServicer(settings.host, self._issuer).register,
        )
        self._revocations = Revocations(self._connection, settings.state_dir / "revoked")
        self._authorizer = Authorizer(settings.host, self._revocations, secure=self._credentials.secure)
        endpoint = HostPort(settings.address, settings.enroll_port)
        preflight = partial(run_preflight, self._credentials, queries.get_cluster)
        enrollment = EnrollServer(endpoint, self._credentials, self._issuer, preflight)
        self._listeners = Listeners(settings, self._credentials, self._make_server, enrollment)

    async def run(self, stop: asyncio.Event) -> None:
        """Serve until `stop` is set.

        Raises:
            OSError: A listen address cannot be bound.
            CredentialsError: The certificate files are invalid.
        """
        async with self._serving():
            tasks = self._start_tasks()
            stopped = asyncio.create_task(stop.wait(), name="stop")
            try:
                await asyncio.wait({stopped, *tasks}, return_when=asyncio.FIRST_COMPLETED)
                log.info("stopping")
            finally:
                await self._shut_down(tasks, stopped)

    def _make_server(self, endpoint: str, credentials: grpc.ServerCredentials | None) -> ClusterServer:
        host = self._settings.host
        return ClusterServer(
            endpoint, host, self._operations, self._authorizer, self._registrations, credentials
        )

    @contextlib.asynccontextmanager
    async def _serving(self) -> AsyncIterator[None]:
        await self._listeners.start()
        settings = self._settings
        log.info("ready", host=settings.host, api=settings.api_endpoint, security=settings.security)
        try:
            yield
        finally:
            await self._listeners.stop()
            await self._reports.close()
            await self._checker.close()
            await self._connection.close()
            await self._metrics.close()

    def _start_tasks(self) -> list[asyncio.Task[None]]:
        cycle = self._settings.cycle_seconds
        cycles: dict[str, tuple[Callable[[], Awaitable[object]], Callable[[], float]]] = {
            "bootstrap": (self._bootstrapper.cycle, lambda: min(cycle, BOOTSTRAP_SECONDS)),
            "nospace": (self._nospace.cycle, lambda: cycle),
            "leader": (self._leader.cycle, lambda: self._leader.interval),
            "discovery": (self._discovery.cycle, lambda: cycle),
            "monitoring": (self._monitoring.cycle, lambda: cycle),
            "fencing": (self._fence.exchange, lambda: EXCHANGE_SECONDS),
            "certificate": (self._issuer.record_host_certificate, lambda: max(cycle, REPORT_SECONDS)),
            "report": (self._reporter.cycle, lambda: min(2 * cycle, REPORT_SECONDS)),
        }
        tasks = [
            asyncio.create_task(self._supervise(), name="supervisor"),
            asyncio.create_task(
                run_periodically("events", self._events.cycle, lambda: EVENTS_SECONDS, self._events.wake),
                name="events",
            ),
        ]
        for name, (work, interval) in cycles.items():
            wake = asyncio.Event()
            self._supervisor.listeners.append(wake)
            tasks.append(asyncio.create_task(run_periodically(name, work, interval, wake), name=name))
        for plugin in self._plugins:
            plugin_run = plugin.run(self._election_state, self._events.record)
            tasks.append(asyncio.create_task(plugin_run, name="plugin"))
        if self._credentials.secure:
            refreshing = run_periodically(
                "revocations", self._revocations.cycle, lambda: cycle, asyncio.Event()
            )
            tasks.append(asyncio.create_task(refreshing, name="revocations"))
        listening = run_periodically(
            "listeners", self._listeners.cycle, lambda: cycle, self._credentials.changed
        )
        tasks.append(asyncio.create_task(listening, name="listeners"))
        return tasks

    async def _supervise(self) -> None:
        await self._fence.exchange()  # the cluster may have been recovered while this host was down
        await self._supervisor.run()

    def _election_state(self) -> ElectionState:
        return replace(self._leader.election_state, revoked=self._revocations.names)

    async def _shut_down(self, tasks: list[asyncio.Task[None]], stopped: asyncio.Task[bool]) -> None:
        """Cancel the tasks, resign while etcd is still running, then stop etcd."""
        supervisor, *cycles = tasks
        await self._joiner.close()
        stopped.cancel()
        await _cancel(cycles)
        await self._leader.resign()
        await _cancel([supervisor])
        for task in tasks:
            if not task.cancelled() and (error := task.exception()) is not None:
                raise error


def _http_tls(settings: ClusterSettings) -> HttpTls | None:
    files = CredentialFiles.in_directory(settings.pki_dir)
    return HttpTls(files, server=False) if settings.security == MTLS else None


def _metric_source(settings: ClusterSettings) -> MetricSource:
    if settings.metrics == "exporters":
        return ExporterSource(METRICS_SECONDS, _http_tls(settings))
    max_age = settings.scrape_seconds * STALE_AFTER_SCRAPES
    return PrometheusSource(settings.prometheus_url, METRICS_SECONDS, max_age)


def _runner(settings: ClusterSettings) -> EtcdRunner:
    if settings.etcd_runner == DOCKER:
        from controlplane.cluster.etcd.docker_runner import DockerRunner  # noqa: PLC0415 - slow import

        owner = f"{settings.host} {settings.data_dir}"
        return DockerRunner(settings.docker_socket, settings.etcd_image, owner)
    find_etcd(settings.etcd_binary)  # fail at startup rather than at the first create_cluster or add_node
    return ProcessRunner(lambda: find_etcd(settings.etcd_binary).path)


async def _cancel(tasks: list[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
