"""Configures the cards and the gateway of one server, and tells which of them work."""

from __future__ import annotations

import asyncio
import hashlib
import os
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Literal

from akv.v1 import cluster_pb2 as pb

from akvcli.local.process import DEFAULT_TIMEOUT, find_program, free_port
from akvcli.server.budget import plan_budget, this_machine
from akvcli.server.card import DEFAULT_DRIVE_WAIT, Card, CardHost, DriveState, min_memory
from akvcli.server.child import Child, Output
from akvcli.server.drive_access import DriveAccess
from akvcli.server.drive_plan import CardSpec
from akvcli.server.gateway import Gateway
from controlplane.base.addresses import HostPort
from controlplane.base.card_cli import CardCliError, ListedCard
from controlplane.base.files import write_atomically
from controlplane.base.identify import CardIdentifier
from controlplane.base.nvme import DEFAULT_DWPD, CardPath
from controlplane.base.server_paths import ServerPaths
from controlplane.cluster.cards.usage import read_usage
from controlplane.cluster.cards.wear import WearMonitor
from controlplane.model.alarms import DRIVE_FAILED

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
    """The choices that the machine cannot make.

    Attributes:
        group: The gid that may use the sockets.
        cluster_address: If set, the cards serve a cluster at this address, and no gateway runs.
        card_addresses: Where the cards listen, instead of `cluster_address` or a loopback address.
        drive_wait: Seconds for which a card waits for a drive.
        secret_file: The cards' DH-HMAC-CHAP secret. Without one, the server makes its own.
        dwpd: Drive writes per day that the drives are rated for.
        settings: Gateway settings that replace those which the server derives.
    """

    paths: ServerPaths
    group: int
    cluster_address: str | None = None
    card_addresses: Sequence[CardAddress] = ()
    drive_wait: int = DEFAULT_DRIVE_WAIT
    secret_file: Path | None = None
    dwpd: float = DEFAULT_DWPD
    settings: Mapping[str, object] = field(default_factory=dict)


class Server:
    """The cards and the gateway of one server. Constructing it writes the configuration and starts nothing.

    Args:
        cards: Each card, with the access to its drives.
        options: The caller must have prepared their directories, and hold the lock.
        output: Called with each line that a child process prints.

    Raises:
        ConfigError: The gateway's settings are invalid, for example because of an `AKV_CONFIG_*` variable.
        OSError: A file cannot be written.
    """

    def __init__(self, cards: Mapping[CardSpec, DriveAccess], options: ServerOptions, output: Output) -> None:
        self.options = options
        self.paths = options.paths
        self.machine = this_machine()
        workers = options.settings.get("thread_pool_size")
        self._min_memory = {spec: min_memory(spec) for spec in cards}
        self.budget = plan_budget(
            self.machine,
            list(self._min_memory.values()),
            gateway=options.cluster_address is None,
            workers=workers if isinstance(workers, int) else None,
        )
        self.secret_file = options.secret_file or self._create_secret()
        self._host = CardHost(self.paths.card_records)
        self.cards = [self._card(spec, drives, output) for spec, drives in cards.items()]
        self.wear = WearMonitor(self.paths.work)
        self._usage_lock = asyncio.Lock()
        self.gateway: Gateway | None = None
        if options.cluster_address is None:
            self.gateway = Gateway(
                self.paths.runtime / "serve-gateway.yaml", self._gateway_settings(), output
            )

    async def problems(self) -> dict[Child, str]:
        """Return the processes that do not serve now, each with the reason."""
        problems = await self._card_problems()
        if self.gateway is None:
            return problems
        for process in self.gateway.processes:
            if not await process.is_live():
                problems[process] = _stop_reason(process) or "it does not answer"
        status = await self.gateway.status()
        if status is None:
            problems.setdefault(self.gateway.dataplane, "it does not answer")
            return problems
        states = {card.serial: card for card in status.cards}
        for card in self.cards:
            state = states.get(card.serial)
            if state is None or not state.active:
                fault = state.fault if state is not None and state.fault else "not connected"
                problems.setdefault(card, f"the gateway cannot use it ({fault})")
        return problems

    async def usage(self) -> list[pb.CardUsage]:
        """Read each card's fill, eviction age and wear."""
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
        """Return the state of every drive. Failed drives are among the cards' `problems` too."""
        try:
            listed = await self._host.list_cards()
        except CardCliError:
            listed = {}
        states = await asyncio.gather(*(card.drive_states(listed.get(card.serial)) for card in self.cards))
        return dict(zip(self.cards, states, strict=True))

    def _create_secret(self) -> Path:
        """Without a secret, every local user could read and replace blocks through the cards' ports."""
        path = self.paths.work / "serve.secret"
        command = [find_program("akv-nvme"), "gen-dhchap-key"]
        secret = subprocess.check_output(command, timeout=DEFAULT_TIMEOUT)
        write_atomically(path, secret, 0o600, durable=False)
        return path

    def _card(self, spec: CardSpec, drives: DriveAccess, output: Output) -> Card:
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
        return Card(spec, drives, addresses, options, self._host, output)

    def _addresses(self, port: int) -> list[CardPath]:
        if self.options.card_addresses:
            return [CardPath(entry.transport, entry.host, str(port)) for entry in self.options.card_addresses]
        if self.options.cluster_address is not None:
            return [CardPath("tcp", self.options.cluster_address, str(port))]
        endpoint = self._loopback_endpoint(port)
        return [CardPath("tcp", endpoint.host, str(endpoint.port))]

    def _loopback_endpoint(self, preferred_port: int) -> HostPort:
        """Give each further directory an address of its own, so that servers do not compete for ports."""
        address = "127.0.0.1"
        if not self.paths.is_default:
            digest = hashlib.sha256(os.fsencode(self.paths.state)).digest()
            address = "127." + ".".join(str(1 + byte % 254) for byte in digest[:3])
        return HostPort(address, free_port(address, preferred_port))

    def _gateway_settings(self) -> dict[str, object]:
        devices = [
            {"serial": card.serial, "nqn": card.spec.nqn, **asdict(address)}
            for card in self.cards
            for address in card.addresses
        ]
        return {
            "storage_devices": devices,
            "dhchap_secret_file": str(self.secret_file),
            "thread_pool_size": self.budget.workers,
            "shared_memory_size": self.budget.shared_memory,
            "memory_limit": self.budget.dataplane_memory,
            "client_socket": str(self.paths.bound_gateway_socket),
            "client_socket_group": self.options.group,
            "dataplane_socket": str(self.paths.runtime / "dataplane.sock"),
            "status_file": str(self.paths.runtime / "status.prom"),
            "state_dir": str(self.paths.work),
            "metrics": str(self._loopback_endpoint(_METRICS_PORT)),
            "dataplane_probes": str(self._loopback_endpoint(_PROBES_PORT)),
            **self.options.settings,
        }


def _stop_reason(child: Child) -> str | None:
    return None if child.running else child.last_failure or "it is starting"


def _listed_problem(listed: ListedCard | None) -> str | None:
    if listed is not None and listed.drive_error:
        return f"{DRIVE_FAILED}: {listed.drive_error}"
    return "it is reading its index" if listed is None or listed.state != "running" else None
