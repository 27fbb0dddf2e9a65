"""The modes of `akv serve`. A mode decides who uses the server's cards, and which cards its gateway uses."""

from __future__ import annotations

import socket
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from controlplane.base.files import write_atomically
from controlplane.gateway.server_paths import ServerPaths
from controlplane.model.nvme import DEFAULT_CARD_LIMIT, MAX_CARD_LIMIT, new_card_key
from controlplane.server.budget import Budget
from controlplane.server.card import Card
from controlplane.server.errors import ServerError
from controlplane.server.peers.discovery import PeerSettings
from controlplane.server.settings import ClusterHost, names_cards

_NEEDS_RESTART = "adding or removing cluster_hostname or storage_devices needs a restart"
_PEERS_CONFLICT = (
    "--peers cannot be combined with a cluster or with storage_devices; remove --peers and --secret, or the "
    "other source of cards"
)


class Mode(ABC):
    """The behaviour that differs between the modes.

    Attributes:
        runs_cards: The server runs cards on its drives.
        is_self_contained: The server itself lists the gateway's cards, and manages the namespaces.
        serves_api: The server answers `akv status`, because its host runs no cluster service.
        gateway_is_optional: The cards start even if the gateway cannot start.
        card_host: The IP address at which the cards listen by default, or None for loopback.
        secret_file: The DH-HMAC-CHAP secret of the server's cards.
        peers: The servers with which this server shares its cards, if any.
        planned_cards: The number of cards for whose queues the gateway needs memory, at least.
    """

    runs_cards = True
    is_self_contained = False
    serves_api = True
    gateway_is_optional = False
    card_host: str | None = None
    secret_file: Path | None = None
    peers: PeerSettings | None = None
    planned_cards = DEFAULT_CARD_LIMIT

    def prepare(self) -> None:  # noqa: B027 - most modes need no files
        """Create the files that the cards and the gateway need."""

    @abstractmethod
    def runs_gateway(self, chosen: Mapping[str, object]) -> bool:
        """Return True if a gateway runs with the user's settings `chosen`.

        Raises:
            ServerError: The settings belong to another mode.
        """

    def gateway_defaults(self, cards: Sequence[Card], budget: Budget) -> dict[str, object]:
        """Return the gateway's settings that depend on the mode."""
        # Set no default secret. A gateway with a secret refuses cards without authentication, and a cluster
        # may have such hardware cards.
        return {"thread_pool_size": "auto", "own_cards": [card.serial for card in cards]}


class Standalone(Mode):
    """The gateway uses exactly this server's cards, and no other gateway uses them."""

    is_self_contained = True
    secret_file: Path

    def __init__(self, paths: ServerPaths) -> None:
        self._paths = paths
        self.secret_file = paths.card_secret

    def prepare(self) -> None:
        self.secret_file = self._paths.card_secret  # The server may have moved the file since.
        # Without a secret, every local user could read and replace blocks through the cards' ports.
        write_atomically(self.secret_file, self._card_key(), 0o600, durable=False)

    def _card_key(self) -> str:
        return new_card_key()

    def runs_gateway(self, chosen: Mapping[str, object]) -> bool:
        if names_cards(chosen):
            raise ServerError(_NEEDS_RESTART)
        return True

    def gateway_defaults(self, cards: Sequence[Card], budget: Budget) -> dict[str, object]:
        devices = [
            {"serial": card.serial, "nqn": card.spec.nqn, **asdict(path)}
            for card in cards
            for path in card.addresses
        ]
        return {
            "storage_devices": devices,
            "dynamic_devices": not devices,  # Only such a list may be empty.
            "shared_storage": self.peers is not None,
            "dhchap_secret_file": str(self.secret_file),
            "thread_pool_size": budget.workers,
        }


class Sharing(Standalone):
    """The server and its peers use each other's cards."""

    peers: PeerSettings
    planned_cards = MAX_CARD_LIMIT

    def __init__(self, paths: ServerPaths, peers: PeerSettings, *, has_drives: bool) -> None:
        super().__init__(paths)
        self.peers = peers
        self.runs_cards = has_drives
        # Listen on all addresses, because only DNS tells which address the peers use, and DNS may be down.
        self.card_host = _wildcard_address()

    def _card_key(self) -> str:
        return self.peers.secret.card_key()

    def runs_gateway(self, chosen: Mapping[str, object]) -> bool:
        if names_cards(chosen):
            raise ServerError(_PEERS_CONFLICT)
        return True

    def gateway_defaults(self, cards: Sequence[Card], budget: Budget) -> dict[str, object]:
        own_cards = [card.serial for card in cards]
        return super().gateway_defaults(cards, budget) | {"dynamic_devices": True, "own_cards": own_cards}


class ClusterMember(Mode):
    """The cards serve a cluster. A gateway runs only while the user's settings specify its cards."""

    serves_api = False
    gateway_is_optional = True

    def __init__(self, host: ClusterHost) -> None:
        self.card_host = host.address
        self.secret_file = host.secret_file

    def runs_gateway(self, chosen: Mapping[str, object]) -> bool:
        return names_cards(chosen)


class GatewayOnly(Mode):
    """The server has no cards, and its gateway uses the cards that the user's settings specify."""

    runs_cards = False

    def runs_gateway(self, chosen: Mapping[str, object]) -> bool:
        if not names_cards(chosen):
            raise ServerError(_NEEDS_RESTART)
        return True


def choose_mode(
    paths: ServerPaths,
    chosen: Mapping[str, object],
    cluster: ClusterHost | None,
    peers: PeerSettings | None = None,
    *,
    no_drives: bool = False,
) -> Mode:
    """Return the mode for the user's gateway settings at startup, `--cluster-dir` and `--peers`.

    Raises:
        ServerError: The user chose peers and another source of cards.
    """
    if peers is not None:
        if cluster is not None or names_cards(chosen):
            raise ServerError(_PEERS_CONFLICT)
        return Sharing(paths, peers, has_drives=not no_drives)
    if cluster is not None:
        return ClusterMember(cluster)
    return GatewayOnly() if names_cards(chosen) else Standalone(paths)


def _wildcard_address() -> str:
    """Return the listen address that covers IPv4 and, if one socket can accept both, IPv6."""
    with suppress(OSError), socket.socket(socket.AF_INET6) as probe:
        if not probe.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY):
            return "::"
    return "0.0.0.0"  # noqa: S104
