"""Wire up the parts of the cluster service, run them and shut them down."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Protocol

import grpc

from controlplane.base.files import check_trusted, try_lock
from controlplane.base.logging import get_logger
from controlplane.base.probes import serve_probes
from controlplane.base.tasks import run_periodically, until_first
from controlplane.cluster.api.cache_service import CacheServicer
from controlplane.cluster.api.gateway_reports import GatewayReports
from controlplane.cluster.api.handlers import cluster_service, operator_service, pki_service, recovery_service
from controlplane.cluster.api.host_drains import HostDrains
from controlplane.cluster.api.namespaces import NamespaceAdmin
from controlplane.cluster.api.queries import ClusterQueries
from controlplane.cluster.api.server import ClusterServer, Listeners, Registration
from controlplane.cluster.cards.admin import CardsAdmin
from controlplane.cluster.cards.discovery import CardDiscovery
from controlplane.cluster.cards.serial_check import SerialChecker
from controlplane.cluster.cards.usage import CardUsageReader
from controlplane.cluster.controller import Controller
from controlplane.cluster.doctor.peer_checks import run_preflight
from controlplane.cluster.doctor.runner import HostDoctor
from controlplane.cluster.etcd.binary import find_etcd
from controlplane.cluster.etcd.connection import EtcdConnection
from controlplane.cluster.etcd.data_dir import check_data_dir
from controlplane.cluster.etcd.member_file import MembershipFile
from controlplane.cluster.etcd.runner import EtcdRunner, ProcessRunner, check_log_dir
from controlplane.cluster.events import EventLog
from controlplane.cluster.executor import Executor
from controlplane.cluster.health.updater import HealthUpdater
from controlplane.cluster.kubernetes.api import KubernetesApi
from controlplane.cluster.kubernetes.gateways import GatewaySecrets
from controlplane.cluster.kubernetes.pod import StoragePod
from controlplane.cluster.membership.admin import HostsAdmin
from controlplane.cluster.membership.bootstrap import ClusterJoiner
from controlplane.cluster.membership.local import LocalMember
from controlplane.cluster.membership.monitor import QuorumMonitor
from controlplane.cluster.monitoring.metric_sources import ExporterSource, MetricSource, PrometheusSource
from controlplane.cluster.monitoring.scrape_config import ScrapeConfigWriter
from controlplane.cluster.recovery.admin import RecoveryAdmin
from controlplane.cluster.security.authorization import Authorizer
from controlplane.cluster.security.enrollment import EnrollServer
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.security.issuer import Issuer
from controlplane.cluster.security.revocations import Revocations
from controlplane.cluster.settings import DOCKER, MTLS, ClusterSettings
from controlplane.etcd.election import ElectionState
from controlplane.health.card_cli import CardCli
from controlplane.health.namespace_usage import NamespaceUsageReader
from controlplane.health.wear import WearMonitor
from controlplane.model.alarms import Alarm
from controlplane.model.events import RecordEvent
from controlplane.security.credentials import CredentialFiles
from controlplane.security.exporter_tls import scraper_tls
from controlplane.security.http_tls import HttpTls

LOCK_FILE = "lock"

METRICS_SECONDS = 2.0
EVENTS_SECONDS = 5.0
DRAINS_SECONDS = 1.0
# Interval at which the certificates of open calls are checked again.
RECHECK_SECONDS = 1.0
# A sample older than this many scrape intervals is stale.
STALE_AFTER_SCRAPES = 3

log = get_logger("service")


class ServicePlugin(Protocol):
    """An extra service, such as the fleet service, that shares the gRPC server and the election."""

    @property
    def registrations(self) -> Sequence[Registration]:
        """The services to add to the host's server."""

    def alarms(self) -> list[Alarm]:
        """Return the plugin's active alarms on this host."""

    async def run(self, election_state: Callable[[], ElectionState], record_event: RecordEvent) -> None:
        """Run until cancelled. `election_state` returns the host's current view of the election."""


class AlreadyRunningError(Exception):
    """Another awide-cluster process holds the state directory."""


def check_directories(settings: ClusterSettings) -> None:
    """Check that etcd would not overwrite another program's files. Raises ForeignDataError or OSError."""
    check_data_dir(settings.data_dir)
    check_log_dir(settings.log_dir)


@contextlib.contextmanager
def lock_state_dir(state_dir: Path) -> Iterator[None]:
    """Lock the state directory, so that a second instance cannot take over the socket or etcd's data.

    Raises:
        AlreadyRunningError: The directory is locked.
        ForeignDataError: This process is root, and another user controls the directory.
        OSError: The lock file cannot be created.
    """
    state_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    check_trusted(state_dir, "AWC_STATE_DIR")
    lock = try_lock(state_dir / LOCK_FILE)
    if lock is None:
        raise AlreadyRunningError(
            f"another awide-cluster is using {state_dir}: stop it first, or choose another AWC_STATE_DIR"
        )
    try:
        yield
    finally:
        os.close(lock)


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
        self._credentials = credentials = host_credentials
        self._connection = connection = EtcdConnection(
            settings.listen_client_url, credentials.etcd_credentials()
        )
        self._metrics = _metric_source(settings)
        self._events = events = EventLog(settings.host, connection)
        runner = _runner(settings)
        self._local = local = LocalMember(settings.host, MembershipFile(settings.state_dir))
        self._monitor = QuorumMonitor(connection)
        self._issuer = Issuer(settings, credentials, connection)
        cli = _card_cli(settings)
        identifier = settings.card_identifier()
        self._checker = SerialChecker(identifier)
        self._discovery = discovery = CardDiscovery(settings, connection, cli, self._checker, events)
        self._hosts = HostsAdmin(local, connection, self._monitor, events, secure=credentials.secure)
        self._controller: Controller = self._make_controller(runner)

        self._joiner = ClusterJoiner(settings, local, credentials, self._issuer, connection)
        self._reports = GatewayReports(self._election_state, credentials.channel)
        self._namespaces = NamespaceAdmin(
            local, connection, events, self._reports, NamespaceUsageReader(identifier)
        )
        self._drains = HostDrains(
            settings.host, local, connection, events, self._reports, discovery.running_serials, identifier
        )
        self._wear = WearMonitor(settings.state_dir, settings.hardware_dwpd)
        self._usage = CardUsageReader(local, connection, identifier, self._wear)
        self._pod = self._storage_pod()

        queries = ClusterQueries(local, connection, self._monitor, credentials, self._reports, self._usage)
        self._registrations = self._make_registrations(queries, cli)
        self._revocations = Revocations(connection, settings.state_dir / "revoked", credentials.files)
        self._authorizer = Authorizer(settings.host, self._revocations, secure=credentials.secure)
        self._listeners = self._make_listeners(queries)

    async def run(self, stop: asyncio.Event) -> None:
        """Serve until `stop` is set.

        Raises:
            OSError: A listen address cannot be bound.
            CredentialsError: The certificate files are invalid.
            ProbeAddressError: AWC_PROBES cannot be bound.
        """
        cycle = self._settings.cycle_seconds
        address = str(self._settings.probes) if self._settings.probes else None
        probes = serve_probes(address, lambda: None, stop, not_ready=self._not_ready)
        async with probes, self._serving():
            work = [
                self._controller.run(),
                self._wear.run(self._usage.read),
                run_periodically(self._events.cycle, EVENTS_SECONDS, self._events.wake),
                run_periodically(partial(self._namespaces.verify_restored, self._election_state), cycle),
                run_periodically(lambda: self._drains.cycle(self._controller.snapshot), DRAINS_SECONDS),
                *(plugin.run(self._election_state, self._events.record) for plugin in self._plugins),
            ]
            if self._credentials.secure:
                work.append(run_periodically(self._revocations.cycle, cycle))
                work.append(run_periodically(self._authorizer.end_unauthorized_calls, RECHECK_SECONDS))
                work.append(run_periodically(self._listeners.cycle, cycle, self._credentials.changed))
            if self._pod is not None:
                work.append(self._pod.run())
            await until_first(*work, stop.wait())

    def _not_ready(self) -> str | None:
        return self._controller.not_ready or self._drains.not_ready

    def _host_alarms(self) -> list[Alarm]:
        return [
            *self._credentials.alarms(),
            *self._discovery.alarms(),
            *self._hosts.alarms(),
            *(alarm for plugin in self._plugins for alarm in plugin.alarms()),
            *self._drains.alarms(),
        ]

    def _make_controller(self, runner: EtcdRunner) -> Controller:
        health = HealthUpdater(self._metrics, self._events)
        executor = Executor(
            settings=self._settings,
            local=self._local,
            runner=runner,
            connection=self._connection,
            credentials=self._credentials,
            tls=_http_tls(self._settings),
            issuer=self._issuer,
            monitor=self._monitor,
            discovery=self._discovery,
            monitoring=ScrapeConfigWriter(self._settings),
            health=health,
            host_alarms=self._host_alarms,
            leader_alarms=lambda: [*health.alarms(), *self._controller.alarms()],
        )
        return Controller(self._settings, self._local, self._connection, executor, self._events)

    def _make_registrations(self, queries: ClusterQueries, cli: CardCli) -> tuple[Registration, ...]:
        """Create the gRPC services, and return the functions that add them to a server."""
        host = self._settings.host
        cards = CardsAdmin(self._local, self._connection, self._events)
        doctor = HostDoctor(
            self._settings,
            self._local,
            cli,
            self._credentials,
            queries.list_alarms,
            lambda: self._reports.traffic(forwarded=False),
            self._connection.local_status,
        )
        recovery = RecoveryAdmin(self._settings, self._local, self._credentials, self._monitor, self._events)
        cache = CacheServicer(
            host, self._local, self._connection, self._events, self._reports, self._namespaces, self._drains
        )
        join_issuer = self._issuer if self._pod else None
        return (
            cluster_service(host, queries, self._joiner, self._hosts, join_issuer).register,
            recovery_service(host, recovery).register,
            *(register for plugin in self._plugins for register in plugin.registrations),
            operator_service(host, cards, queries, doctor, self._usage).register,
            cache.service().register,
            pki_service(host, self._issuer).register,
        )

    def _make_listeners(self, queries: ClusterQueries) -> Listeners:
        endpoint = self._settings.listen_endpoint(self._settings.enroll_port)
        preflight = partial(run_preflight, self._credentials, queries.get_cluster)
        enrollment = EnrollServer(endpoint, self._credentials, self._issuer, preflight)
        return Listeners(self._settings, self._credentials, self._make_server, enrollment)

    def _storage_pod(self) -> StoragePod | None:
        if self._settings.statefulset is None:
            return None
        api = KubernetesApi()
        return StoragePod(
            self._settings,
            api,
            self._local,
            self._credentials,
            self._joiner,
            GatewaySecrets(self._settings.statefulset, api, self._issuer),
            is_enabled=lambda: self._controller.enabled,
            is_leader=lambda: self._controller.election_state.leads,
        )

    def _make_server(self, endpoint: str, credentials: grpc.ServerCredentials | None) -> ClusterServer:
        return ClusterServer(endpoint, self._authorizer, self._registrations, credentials)

    @contextlib.asynccontextmanager
    async def _serving(self) -> AsyncIterator[None]:
        await self._listeners.start()
        settings = self._settings
        log.info("ready", host=settings.host, api=settings.api_endpoint, security=settings.security)
        try:
            yield
        finally:
            log.info("stopping")
            await self._joiner.close()
            await self._listeners.stop()
            await self._reports.close()
            await self._checker.close()
            await self._connection.close()
            await self._metrics.close()

    def _election_state(self) -> ElectionState:
        return replace(self._controller.election_state, revoked=self._revocations.names)


def _card_cli(settings: ClusterSettings) -> CardCli:
    timeout = min(5.0, max(1.0, settings.cycle_seconds))
    return CardCli(settings.card_cli, timeout, settings.insecure_skip_verify)


def _http_tls(settings: ClusterSettings) -> HttpTls | None:
    files = CredentialFiles.in_directory(settings.pki_dir)
    return HttpTls(files, server=False) if settings.security == MTLS else None


def _metric_source(settings: ClusterSettings) -> MetricSource:
    if settings.metrics == "exporters":
        files = CredentialFiles.in_directory(settings.pki_dir)
        return ExporterSource(METRICS_SECONDS, scraper_tls(files) if settings.security == MTLS else None)
    max_age = settings.scrape_seconds * STALE_AFTER_SCRAPES
    return PrometheusSource(settings.prometheus_url, METRICS_SECONDS, max_age)


def _runner(settings: ClusterSettings) -> EtcdRunner:
    if settings.etcd_runner == DOCKER:
        from controlplane.cluster.etcd.docker_runner import DockerRunner  # noqa: PLC0415 - slow import

        owner = f"{settings.host} {settings.data_dir}"
        return DockerRunner(settings.docker_socket, settings.etcd_image, owner)
    find_etcd(settings.etcd_binary)  # fail at startup rather than at the first create_cluster or add_node
    return ProcessRunner(lambda: find_etcd(settings.etcd_binary).path)
