"""Configures the cards and the gateway of one server."""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

from akv.v1 import cluster_pb2 as pb
from akv.v1 import dataplane_pb2
from controlplane.base.addresses import HostPort
from controlplane.base.backoff import Deadline
from controlplane.base.config.errors import ConfigError
from controlplane.base.reserved_port import ReservedPort
from controlplane.gateway.control import CardSource, ControlLoop, FixedCards, SourceFactory
from controlplane.gateway.server_paths import ServerPaths
from controlplane.health.identify import CardIdentifier
from controlplane.health.namespace_usage import NamespaceUsageReader
from controlplane.health.usage import read_usage
from controlplane.health.wear import WearMonitor
from controlplane.model.max_age import format_max_age
from controlplane.model.nvme import DEFAULT_DWPD, CardPath
from controlplane.server.budget import Budget, plan_budget, this_machine
from controlplane.server.card import DEFAULT_DRIVE_WAIT, Card, CardHost, min_memory
from controlplane.server.child import HANG_SECONDS
from controlplane.server.confirmation import Change
from controlplane.server.drives.access import DriveAccess
from controlplane.server.drives.plan import CardSpec, disk_share
from controlplane.server.drives.unused import ClearMarker, MarkDrives
from controlplane.server.endpoint import Endpoint
from controlplane.server.errors import ServerError
from controlplane.server.gateway import Gateway
from controlplane.server.log import configure_log
from controlplane.server.modes import ClusterMember, Mode
from controlplane.server.peers.discovery import Discovery
from controlplane.server.peers.joining import StartingClears
from controlplane.server.peers.reads import PeerReads
from controlplane.server.peers.source import PeerCards
from controlplane.server.settings import SettingsSource
from controlplane.server.tenant_space import TenantSpace
from controlplane.server.validation import Baseline, host_defaults, require_runnable
from dataplane.namespaces import read_names
from dataplane.saved_generations import GenerationsFile

_FIRST_CARD_PORT = 4420
_METRICS_PORT = 9557


@dataclass(frozen=True, slots=True)
class CardAddress:
    """An IP address at which every card listens, each on its own port."""

    transport: Literal["tcp", "rdma"]
    host: str


@dataclass(frozen=True, slots=True)
class ServerOptions:
    """The user's settings for a server.

    Attributes:
        group: The gid that may use the sockets.
        cluster_cards: Creates the gateway's source of cards if the settings name a cluster.
        card_addresses: The cards' listen addresses. The default depends on the mode.
        allow_plain_tcp: The cards also accept other hosts that do not use TLS.
        drive_wait: Seconds that a card waits for a missing or failed drive before it drops the drive.
        unavailable_drives: The named drives that no card includes, each with the reason.
        dwpd: Drive writes per day that the drives are rated for.
        settings: The user's gateway settings at startup, which override the server's derived settings.
        source: The source from which a reload reads the gateway settings.
        discarded_formats: The format numbers of the cards that must start empty.
        unconfirmed: The change that the server starts without, because it would discard blocks.
        held_serials: The cards that are not started because of `unconfirmed`.
        has_later_files: A later release has written the server's files, so the server must not change them.
        mark_unused: Records a clear on the known drives that no card uses, if there are any.
        max_age: The cards' maximum age in seconds, or 0. The gateway has it too, unless `settings` name one.
        unexpired_drives: With a maximum age, the known drives that may hold blocks and that no card uses.
    """

    paths: ServerPaths
    group: int
    mode: Mode
    cluster_cards: SourceFactory
    card_addresses: Sequence[CardAddress] = ()
    allow_plain_tcp: bool = False
    drive_wait: int = DEFAULT_DRIVE_WAIT
    unavailable_drives: Mapping[Path, str] = field(default_factory=dict)
    dwpd: float = DEFAULT_DWPD
    settings: Mapping[str, object] = field(default_factory=dict)
    source: SettingsSource = field(default_factory=SettingsSource)
    discarded_formats: Sequence[int] = ()
    unconfirmed: Change | None = None
    held_serials: Sequence[str] = ()
    has_later_files: bool = False
    mark_unused: MarkDrives | None = None
    max_age: int = 0
    unexpired_drives: Sequence[Path] = ()


class Server:
    """The cards, the gateway and the HTTP endpoint of one server. The caller runs the processes.

    Args:
        cards: The `DriveAccess` of each planned card.
        options: The caller must have prepared the directories in `options.paths`, and must hold their lock.

    Attributes:
        settings: The user's gateway settings that are in effect.
        gateway: None until `configure` is called, and while the mode runs no gateway.
        discovery: None unless the server has peers.
        clears: The changes to the saved clears, which the caller must save before it starts a process.
        peer_reads: The bytes that clients have read from each peer.
        reload_error: The reason why the latest reload was refused, or None.
        start_grace: Until this deadline, a process that has not failed and does not serve counts as starting.

    Raises:
        ServerError: The cgroup's memory limit is too low for the processes, or a card's address is unusable.
        OSError: A file cannot be written.
    """

    def __init__(self, cards: Mapping[CardSpec, DriveAccess], options: ServerOptions) -> None:
        self.options = options
        self.settings = options.settings
        self.mode = options.mode
        self.paths = options.paths
        self.machine = this_machine()
        self._min_memory = {spec: min_memory(spec) for spec in cards}
        self.budget = self._plan_budget()
        self.mode.prepare()
        in_cluster = isinstance(self.mode, ClusterMember)
        self.clears = StartingClears(self.paths.work, self.mode.peers, in_cluster=in_cluster)
        self.clear_marker = ClearMarker(GenerationsFile(self.paths.work), options.mark_unused)
        self._reservations = ExitStack()
        self._dataplane_port = self._reserve_port()
        self.card_host = CardHost(self.paths.card_records)
        self.cards = [self._card(spec, drives) for spec, drives in cards.items()]
        self.discovery = Discovery(self.mode.peers, self.cards, self.paths.work) if self.mode.peers else None
        self.peer_reads = PeerReads({card.serial for card in self.cards})
        self.wear = WearMonitor(self.paths.work)
        self.tenant_space = TenantSpace()
        self.endpoint = Endpoint()
        self.gateway: Gateway | None = None
        self.reload_error: str | None = None
        self.start_grace = Deadline(0)
        self._usage_lock = asyncio.Lock()
        # The endpoint's address while the user's settings name none.
        self._default_metrics: str | None = None

    async def configure(self, chosen: Mapping[str, object]) -> bool:
        """Put the user's gateway settings into effect, at startup or in a reload.

        Returns:
            True if the caller must stop the running gateway, and start `self.gateway`, if any.

        Raises:
            ConfigError, ServerError, OSError: The settings cannot be used. Nothing has changed.
        """
        previous_address = self.endpoint.address
        previous_default = self._default_metrics
        await self._move_endpoint(chosen)
        try:
            needs_restart = await self._configure_gateway(chosen)
        except (ConfigError, ServerError, OSError):
            await self.endpoint.listen(previous_address)
            self._default_metrics = previous_default
            raise
        finally:
            self._baseline().save(self.paths)
        self.settings = chosen
        return needs_restart

    async def reload(self) -> bool:
        """Read the user's settings again, check them against this host, and pass them to `configure`."""
        try:
            chosen = self.options.source.load()
            if self.mode.runs_gateway(chosen):
                require_runnable(self.options.source.file, chosen, self._baseline())
            needs_restart = await self.configure(chosen)
        except (ConfigError, ServerError, OSError) as error:
            self.reload_error = str(error)
            raise
        self.reload_error = None
        if needs_restart:
            self.start_grace = Deadline(HANG_SECONDS)
        configure_log(chosen, is_single_server=self.mode.is_self_contained)
        return needs_restart

    async def close(self) -> None:
        await self.endpoint.listen(None)
        await self._close_gateway()
        self._reservations.close()

    async def usage(self) -> list[pb.CardUsage]:
        """Read each card's used capacity, eviction age and wear."""
        async with self._usage_lock:
            return await asyncio.gather(*map(self._card_usage, self.cards))

    async def follow_tenant_space(self) -> None:
        """Keep `tenant_space` up to date until cancelled."""
        reader = NamespaceUsageReader(CardIdentifier(dhchap_secret_file=self.mode.secret_file))
        await self.tenant_space.run(
            reader,
            self.cards,
            await asyncio.to_thread(read_names, self.paths.work),
            lambda: bool(self.gateway and self.gateway.has_tenants),
            shares_cards=bool(self.mode.peers) or isinstance(self.mode, ClusterMember),
        )

    def listen_addresses(self, port: int) -> list[CardPath]:
        """Return the addresses for a card or for the peers' requests, or none if only this host connects."""
        if self.options.card_addresses:
            return [CardPath(entry.transport, entry.host, str(port)) for entry in self.options.card_addresses]
        if self.mode.card_host is not None:
            return [CardPath("tcp", self.mode.card_host, str(port))]
        return []

    async def _card_usage(self, card: Card) -> pb.CardUsage:
        identifier = CardIdentifier(dhchap_secret_file=self.mode.secret_file)
        return await read_usage(identifier, self.wear, card.serial, card.spec.nqn, card.addresses)

    def _plan_budget(self) -> Budget:
        card_needs = list(self._min_memory.values())
        pool_size = self.options.settings.get("thread_pool_size")
        workers = pool_size if isinstance(pool_size, int) else None
        if self.mode.runs_gateway(self.options.settings):
            try:
                return plan_budget(
                    self.machine, card_needs, workers=workers, planned_cards=self.mode.planned_cards
                )
            except ServerError:
                # If memory is too low for both, plan only for the cards. `configure` reports the shortage.
                if not self.mode.gateway_is_optional:
                    raise
        return plan_budget(self.machine, card_needs, gateway=False)

    def _card(self, spec: CardSpec, drives: DriveAccess) -> Card:
        total_capacity = sum(card.capacity for card in self._min_memory)
        index_memory = self.budget.index_memory * spec.capacity // total_capacity
        options = [
            f"--dhchap-secret-file={self.mode.secret_file}",
            f"--dwpd={self.options.dwpd}",
            f"--dwpd-share={disk_share(spec, list(self._min_memory))}",
            f"--drive-wait-s={self.options.drive_wait}",
            f"--index-memory={index_memory}",
            *self.clears.card_options,
            *(f"--discarded-format={number}" for number in self.options.discarded_formats),
        ]
        if self.options.max_age:
            options.append(f"--max-age={self.options.max_age}")
        if self.options.allow_plain_tcp:
            options.append("--allow-plain-tcp")
        if self.options.unconfirmed is not None:  # The cluster service learns of the change from the card.
            options.append(f"--unconfirmed-change={self.options.unconfirmed.token}")
        if self.budget.card_spare_memory is not None:
            memory = self._min_memory[spec] + index_memory + self.budget.card_spare_memory
            options.append(f"--memory-limit={memory}")
        if addresses := self.listen_addresses(_FIRST_CARD_PORT + spec.number):
            return Card(spec, drives, addresses, options, self.card_host)
        port = self._reserve_port()
        loopback = CardPath("tcp", port.address.host, str(port.address.port))
        return Card(spec, drives, [loopback], options, self.card_host, port=port)

    def _reserve_port(self) -> ReservedPort:
        return self._reservations.enter_context(closing(ReservedPort()))

    async def _move_endpoint(self, chosen: Mapping[str, object]) -> None:
        if "metrics" in chosen:
            await self.endpoint.listen(None if chosen["metrics"] is None else str(chosen["metrics"]))
            self._default_metrics = None
        elif self._default_metrics is None:
            await self.endpoint.listen_near(HostPort(self._metrics_host(), _METRICS_PORT))
            self._default_metrics = self.endpoint.address

    def _metrics_host(self) -> str:
        """Return a loopback address. Each `--dir` gets a different one, so that port 9557 stays free."""
        if self.paths.is_default:
            return "127.0.0.1"
        digest = hashlib.sha256(os.fsencode(self.paths.state)).digest()
        return "127." + ".".join(str(1 + byte % 254) for byte in digest[:3])

    async def _configure_gateway(self, chosen: Mapping[str, object]) -> bool:
        if not self.mode.runs_gateway(chosen):
            had_gateway = self.gateway is not None
            await self._close_gateway()
            return had_gateway
        if self.gateway is not None:
            return self.gateway.reconfigure(self._gateway_settings(chosen))
        if self.budget.dataplane_memory == 0:
            raise ServerError(
                "the cards use all of the memory limit; restart with enough memory for a gateway"
            )
        self.gateway = Gateway(
            self.paths.gateway_config,
            self._gateway_settings(chosen),
            self._card_source,
            dataplane_port=self._dataplane_port,
            on_report=self._count_peer_reads,
        )
        return True

    def _card_source(self, loop: ControlLoop) -> CardSource:
        if loop.config.cluster_hostname:
            return self.options.cluster_cards(loop)
        return PeerCards(self.discovery, loop) if self.discovery else FixedCards(loop)

    def _count_peer_reads(self, status: dataplane_pb2.GetStatusResponse) -> None:
        if self.discovery:
            self.peer_reads.update(status, self.discovery.peers)

    async def _close_gateway(self) -> None:
        gateway = self.gateway
        self.gateway = None
        if gateway is not None:
            await gateway.close()

    def _baseline(self) -> Baseline:
        defaults = {
            **self.mode.gateway_defaults(self.cards, self.budget),
            **host_defaults(self.paths, self.options.group, self.budget),
            "dataplane_probes": str(self._dataplane_port.address),
            "metrics": self._default_metrics,
        }
        if self.options.max_age:
            defaults["max_age"] = format_max_age(self.options.max_age)
        config = self.gateway.config if self.gateway else None
        baseline = Baseline.of_server(defaults, self.endpoint.address, config)
        # While a change is unconfirmed, the settings may have a limit that the cards lack.
        return baseline if self.options.unconfirmed else replace(baseline, max_age=self.options.max_age)

    def _gateway_settings(self, chosen: Mapping[str, object]) -> dict[str, object]:
        return {
            **self._baseline().defaults,
            **chosen,
            # The address belongs to the server's endpoint, which moves without a restart of the gateway.
            "metrics": None,
        }
