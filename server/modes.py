"""The modes of `akv serve`. A mode decides who uses the server's cards, and which cards its gateway uses."""

from __future__ import annotations

import subprocess
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path

from controlplane.base.files import write_atomically
from controlplane.base.programs import find_program
from controlplane.base.server_paths import ServerPaths
from server.budget import Budget
from server.card import SOFTCARD_COMMAND_SECONDS, Card
from server.errors import ServerError
from server.settings import ClusterHost, names_cards

_NEEDS_RESTART = "adding or removing cluster_hostname or storage_devices needs a restart"


class Mode(ABC):
    """The behaviour that differs between the modes.

    Attributes:
        runs_cards: The server runs cards on its drives.
        is_self_contained: The gateway uses the server's own cards, and the server manages the namespaces.
        serves_api: The server answers `akv status`, because its host runs no cluster service.
        gateway_is_optional: The cards start even if the gateway cannot start.
        card_host: The IP address at which the cards listen by default, or None for loopback.
        secret_file: The DH-HMAC-CHAP secret of the server's cards.
    """

    runs_cards = True
    is_self_contained = False
    serves_api = True
    gateway_is_optional = False
    card_host: str | None = None
    secret_file: Path | None = None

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
        return {"thread_pool_size": "auto"}


class Standalone(Mode):
    """The gateway uses exactly this server's cards, and no other gateway uses them."""

    is_self_contained = True
    secret_file: Path

    def __init__(self, paths: ServerPaths) -> None:
        self.secret_file = paths.work / "serve.secret"

    def prepare(self) -> None:
        # Without a secret, every local user could read and replace blocks through the cards' ports.
        command = [find_program("akv-nvme"), "gen-dhchap-key"]
        secret = subprocess.check_output(command, timeout=SOFTCARD_COMMAND_SECONDS)
        write_atomically(self.secret_file, secret, 0o600, durable=False)

    def runs_gateway(self, chosen: Mapping[str, object]) -> bool:
        if names_cards(chosen):
            raise ServerError(_NEEDS_RESTART)
        return True

    def gateway_defaults(self, cards: Sequence[Card], budget: Budget) -> dict[str, object]:
        devices = [
            {"serial": card.serial, "nqn": card.spec.nqn, **asdict(address)}
            for card in cards
            for address in card.addresses
        ]
        return {
            "storage_devices": devices,
            "dhchap_secret_file": str(self.secret_file),
            "thread_pool_size": budget.workers,
        }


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


def choose_mode(paths: ServerPaths, chosen: Mapping[str, object], cluster: ClusterHost | None) -> Mode:
    """Return the mode for the user's gateway settings at startup, and for `--cluster-dir`."""
    if cluster is not None:
        return ClusterMember(cluster)
    return GatewayOnly() if names_cards(chosen) else Standalone(paths)
