"""Configures the cards and the gateway of one server, and reports their health."""

from __future__ import annotations

import asyncio
import hashlib
import os
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Literal

from akv.v1 import cluster_pb2 as pb

from controlplane.base.addresses import HostPort
from controlplane.base.card_cli import CardCliError, ListedCard
from controlplane.base.config.errors import ConfigError
from controlplane.base.files import write_atomically
from controlplane.base.identify import CardIdentifier
from controlplane.base.logging import get_logger
from controlplane.base.nvme import DEFAULT_DWPD, CardPath
from controlplane.base.programs import find_program, free_port
from controlplane.base.server_paths import ServerPaths
from controlplane.cluster.cards.usage import read_usage
from controlplane.cluster.cards.wear import WearMonitor
from controlplane.model.alarms import DRIVE_FAILED
from server.budget import Budget, plan_budget, this_machine
from server.card import DEFAULT_DRIVE_WAIT, SOFTCARD_COMMAND_SECONDS, Card, CardHost, DriveState, min_memory
from server.child import Child
from server.drive_access import DriveAccess
from server.drive_plan import CardSpec
from server.errors import ServerError
from server.gateway import Gateway
from server.settings import ClusterHost, SettingsSource, names_cards

log = get_logger("server")

_FIRST_CARD_PORT = 4420
_METRICS_PORT = 9557
_PROBES_PORT = 9558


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
        cluster: If set, the cards serve a cluster, and a gateway runs only if `settings` specify a cluster or
            a list of cards.
        card_addresses: The cards' listen addresses. The default is the cluster host's address, or loopback.
        drive_wait: Seconds that a card waits for a missing or failed drive before it drops the drive.
        dwpd: Drive writes per day that the drives are rated for.
        settings: The user's gateway settings at startup, which override the server's derived settings.
        source: The source from which a reload reads the gateway settings.
    """

    paths: ServerPaths
    group: int
    cluster: ClusterHost | None = None
    card_addresses: Sequence[CardAddress] = ()
    drive_wait: int = DEFAULT_DRIVE_WAIT
    dwpd: float = DEFAULT_DWPD
    settings: Mapping[str, object] = field(default_factory=dict)
    source: SettingsSource = field(default_factory=SettingsSource)

    @property
    def is_single_server(self) -> bool:
        """True if the gateway uses exactly this server's cards, and the cards serve no cluster."""
        return self.cluster is None and not names_cards(self.settings)

    @property
    def runs_cards(self) -> bool:
        return self.is_single_server or self.cluster is not None


class Server:
    """The cards and the gateway of one server. The constructor writes the configuration but starts nothing.

    Args:
        cards: The `DriveAccess` of each planned card.
        options: The caller must have prepared the directories in `options.paths`, and must hold their lock.

    Raises:
        ConfigError: The gateway's settings are invalid, for example because of an `AKV_CONFIG_*` variable.
        ServerError: The cgroup's memory limit is too low for the processes.
        OSError: A file cannot be written.
    """

    def __init__(self, cards: Mapping[CardSpec, DriveAccess], options: ServerOptions) -> None:
        self.options = options
        self.paths = options.paths
        self.machine = this_machine()
        self._min_memory = {spec: min_memory(spec) for spec in cards}
        self.budget = self._plan_budget()
        self.secret_file = options.cluster.secret_file if options.cluster else None
        if options.is_single_server:
            self.secret_file = self._create_secret()
        self._host = CardHost(self.paths.card_records)
        self.cards = [self._card(spec, drives) for spec, drives in cards.items()]
        self.wear = WearMonitor(self.paths.work)
        self._usage_lock = asyncio.Lock()
        self._metrics = self._loopback_endpoint(_METRICS_PORT)
        self._probes = self._loopback_endpoint(_PROBES_PORT)
        self.gateway: Gateway | None = None
        try:
            self.gateway = self._new_gateway(options.settings)
        except (ConfigError, ServerError, OSError) as error:
            if options.cluster is None:
                raise
            log.warning("Starting without a gateway", error=str(error))

    async def reload(self) -> bool:
        """Reload the gateway's settings. On a cluster host, a reload can also add or remove the gateway.

        Returns:
            True if the caller must stop the running gateway processes, and start `self.gateway`, if any.

        Raises:
            ConfigError, ServerError, OSError: The settings cannot be used. Nothing has changed.
        """
        settings = self.options.source.load()
        if self.gateway is None:
            self.gateway = self._new_gateway(settings)
            return self.gateway is not None
        uses_own_cards = not names_cards(settings)
        if uses_own_cards == self.options.is_single_server:
            return self.gateway.reconfigure(self._gateway_settings(settings))
        if self.options.cluster is None:
            raise ServerError("adding or removing cluster_hostname or storage_devices needs a restart")
        await self.close_gateway()
        return True

    async def close_gateway(self) -> None:
        if self.gateway is not None:
            await self.gateway.close()
            self.gateway = None

    async def problems(self) -> dict[Child, str]:
        """Return the processes that are not serving, each with the reason."""
        problems = await self._card_problems()
        if self.gateway is None:
            return problems
        for process in self.gateway.processes:
            if not await process.is_live():
                problems[process] = _stop_reason(process) or "the process does not answer"
        if not self.options.is_single_server:
            return problems
        status = await self.gateway.status()
        if status is None:
            problems.setdefault(self.gateway.dataplane, "the process does not answer")
            return problems
        states = {card.serial: card for card in status.cards}
        for card in self.cards:
            state = states.get(card.serial)
            if state is None or not state.active:
                fault = state.fault if state is not None and state.fault else "not connected"
                problems.setdefault(card, f"the gateway cannot use the card ({fault})")
        return problems

    async def usage(self) -> list[pb.CardUsage]:
        """Read each card's used capacity, eviction age and wear."""
        async with self._usage_lock:
            return await asyncio.gather(*map(self._card_usage, self.cards))

    async def _card_usage(self, card: Card) -> pb.CardUsage:
        identifier = CardIdentifier(dhchap_secret_file=self.secret_file)
        return await read_usage(identifier, self.wear, card.serial, card.spec.nqn, card.addresses)

    async def _card_problems(self) -> dict[Child, str]:
        try:
            listed = await self._host.list_cards()
        except CardCliError as error:
            return dict.fromkeys(self.cards, f"its state is unknown: {error}")
        problems: dict[Child, str] = {}
        for card in self.cards:
            if reason := _stop_reason(card) or _listed_problem(listed.get(card.serial)):
                problems[card] = reason
        return problems

    async def drive_states(self) -> dict[Card, list[DriveState]]:
        """Return the state of every drive, by card."""
        try:
            listed = await self._host.list_cards()
        except CardCliError:
            listed = {}
        states = await asyncio.gather(*(card.drive_states(listed.get(card.serial)) for card in self.cards))
        return dict(zip(self.cards, states, strict=True))

    def _plan_budget(self) -> Budget:
        card_needs = list(self._min_memory.values())
        pool_size = self.options.settings.get("thread_pool_size")
        workers = pool_size if isinstance(pool_size, int) else None
        if self.options.cluster is None:
            return plan_budget(self.machine, card_needs, workers=workers)
        if names_cards(self.options.settings):
            # If memory is too low for both, plan only for the cards. `_new_gateway` reports the shortage.
            with suppress(ServerError):
                return plan_budget(self.machine, card_needs, workers=workers)
        return plan_budget(self.machine, card_needs, gateway=False)

    def _create_secret(self) -> Path:
        """Generate the DH-HMAC-CHAP secret for the cards and the gateway, and return the path of its file.

        Without a secret, every local user could read and replace blocks through the cards' ports.
        """
        path = self.paths.work / "serve.secret"
        command = [find_program("akv-nvme"), "gen-dhchap-key"]
        secret = subprocess.check_output(command, timeout=SOFTCARD_COMMAND_SECONDS)
        write_atomically(path, secret, 0o600, durable=False)
        return path

    def _card(self, spec: CardSpec, drives: DriveAccess) -> Card:
        total_capacity = sum(card.capacity for card in self._min_memory)
        index_memory = self.budget.index_memory * spec.capacity // total_capacity
        options = [
            f"--dhchap-secret-file={self.secret_file}",
            f"--dwpd={self.options.dwpd}",
            f"--drive-wait-s={self.options.drive_wait}",
            f"--index-memory={index_memory}",
        ]
        if self.budget.card_spare_memory is not None:
            memory = self._min_memory[spec] + index_memory + self.budget.card_spare_memory
            options.append(f"--memory-limit={memory}")
        addresses = self._addresses(_FIRST_CARD_PORT + spec.number)
        return Card(spec, drives, addresses, options, self._host)

    def _addresses(self, port: int) -> list[CardPath]:
        if self.options.card_addresses:
            return [CardPath(entry.transport, entry.host, str(port)) for entry in self.options.card_addresses]
        if self.options.cluster is not None:
            return [CardPath("tcp", self.options.cluster.address, str(port))]
        endpoint = self._loopback_endpoint(port)
        return [CardPath("tcp", endpoint.host, str(endpoint.port))]

    def _loopback_endpoint(self, preferred_port: int) -> HostPort:
        """Return a free loopback endpoint, on `preferred_port` if possible.

        A server with a non-default directory derives its address from the directory's path, so that several
        servers on one machine do not compete for ports.
        """
        address = "127.0.0.1"
        if not self.paths.is_default:
            digest = hashlib.sha256(os.fsencode(self.paths.state)).digest()
            address = "127." + ".".join(str(1 + byte % 254) for byte in digest[:3])
        return HostPort(address, free_port(address, preferred_port))

    def _new_gateway(self, chosen: Mapping[str, object]) -> Gateway | None:
        if self.options.cluster is not None and not names_cards(chosen):
            return None
        if self.budget.dataplane_memory == 0:
            raise ServerError(
                "the cards use all of the memory limit; restart with enough memory for a gateway"
            )
        return Gateway(self.paths.runtime / "serve-gateway.yaml", self._gateway_settings(chosen))

    def _gateway_settings(self, chosen: Mapping[str, object]) -> dict[str, object]:
        is_single_server = self.options.is_single_server
        devices = [
            {"serial": card.serial, "nqn": card.spec.nqn, **asdict(address)}
            for card in self.cards
            for address in card.addresses
        ]
        return {
            "storage_devices": devices if is_single_server else None,
            # Set no default secret in a cluster. A gateway with a secret refuses cards without
            # authentication, and a cluster may have such hardware cards.
            "dhchap_secret_file": str(self.secret_file) if is_single_server else None,
            "thread_pool_size": self.budget.workers if is_single_server else "auto",
            "shared_memory_size": self.budget.shared_memory,
            "memory_limit": self.budget.dataplane_memory,
            "client_socket": str(self.paths.bound_gateway_socket),
            "client_socket_group": self.options.group,
            "dataplane_socket": str(self.paths.runtime / "dataplane.sock"),
            "status_file": str(self.paths.runtime / "status.prom"),
            "state_dir": str(self.paths.work),
            "metrics": str(self._metrics),
            "dataplane_probes": str(self._probes),
            **chosen,
        }


def _stop_reason(child: Child) -> str | None:
    return None if child.running else child.last_failure or "it is starting"


def _listed_problem(listed: ListedCard | None) -> str | None:
    if listed is not None and listed.drive_error:
        return f"{DRIVE_FAILED}: {listed.drive_error}"
    return "it is reading its index" if listed is None or listed.state != "running" else None
