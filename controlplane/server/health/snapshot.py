"""One observation of a server. The log, the metrics and `akv status` all derive from this type."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from akv.v1 import cache_pb2, cluster_pb2, dataplane_pb2
from controlplane.gateway.metrics import GatewayStatus
from controlplane.health.block_age import AgeReport
from controlplane.health.card_metrics import CardCollector
from controlplane.model.alarms import NO_MAX_AGE, Alarm
from controlplane.server.card import DriveState
from controlplane.server.peers.card_health import PeerCardHealth
from controlplane.server.peers.table import Peer


@dataclass(frozen=True, slots=True)
class CardState:
    """The state of one of the server's cards.

    Attributes:
        problem: The reason why the card is not serving, or None.
        stats: The card's counters, or None if the card does not answer.
        problem_in: The part that has the problem. Peers can still use the card unless that part is the card.
    """

    serial: str
    problem: str | None
    stats: Mapping[str, Any] | None
    drives: Sequence[DriveState]
    problem_in: Literal["card", "listing", "gateway"] = "card"

    @property
    def age(self) -> cluster_pb2.CardAge | None:
        """None if the card does not answer, or has no maximum age."""
        report = self.stats.get("age") if self.stats else None
        return AgeReport(**report).message() if report else None


@dataclass(frozen=True, slots=True)
class GatewayState:
    """The state of the server's gateway.

    Attributes:
        problems: The reason for each process that is not serving, by the process's name.
        cards: The gateway's connections to its cards. Empty if the dataplane does not answer.
        metrics: The source of the gateway's metrics. None unless the control loop runs.
        memory_tier: None if the dataplane does not answer.
    """

    problems: Mapping[str, str] = field(default_factory=dict)
    cards: Sequence[dataplane_pb2.CardStatus] = ()
    metrics: GatewayStatus | None = None
    memory_tier: cache_pb2.MemoryTier | None = None


@dataclass(frozen=True, slots=True)
class SharingState:
    """The state of a server's peers.

    Attributes:
        names: The name in `--peers` that resolves to each IP address.
        name_errors: The reason for each name whose latest lookup failed.
        unlisted: The host name of each server that uses this server's cards but is not its peer, by address.
        has_lost_clears: The saved clears were damaged while the server was running.
        cards: The state of each of the peers' cards according to its owner, by serial.
    """

    peers: Sequence[Peer]
    names: Mapping[str, str] = field(default_factory=dict)
    name_errors: Mapping[str, str] = field(default_factory=dict)
    unlisted: Mapping[str, str] = field(default_factory=dict)
    has_lost_clears: bool = False
    cards: Mapping[str, PeerCardHealth] = field(default_factory=dict)

    def health_of(self, serial: str) -> PeerCardHealth:
        return self.cards.get(serial, PeerCardHealth())


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The state of a server.

    Attributes:
        host: The machine's name.
        gateway: None if the server runs no gateway.
        listing: The metrics that `akv-exporter card` would export for the server's cards.
        history_alarms: The alarms that depend on earlier events, such as the cards' wear.
        unavailable_drives: The named drives that no card includes, each with the reason.
        sharing: None unless the server runs with `--peers`.
        peer_read_bytes: The bytes that clients have read from current and former peers, by host name.
        starting: While the server or its gateway starts, the serials and processes that have not failed.
        unexpired_drives: The drives whose blocks no running card erases, if the server has a maximum age.
        tenant_bytes: The space of each tenant on the server's own cards, by full name.
    """

    host: str
    cards: Sequence[CardState]
    gateway: GatewayState | None
    listing: CardCollector
    history_alarms: Sequence[Alarm] = ()
    unavailable_drives: Mapping[Path, str] = field(default_factory=dict)
    sharing: SharingState | None = None
    peer_read_bytes: Mapping[str, int] = field(default_factory=dict)
    starting: Sequence[str] = ()
    unexpired_drives: Sequence[str] = ()
    tenant_bytes: Mapping[str, int] = field(default_factory=dict)

    @property
    def connections(self) -> Sequence[dataplane_pb2.CardStatus]:
        """The gateway's connections to all of its cards."""
        return self.gateway.cards if self.gateway else ()

    @property
    def are_connections_unknown(self) -> bool:
        """True while the gateway is down, and so says nothing about its cards."""
        return self.gateway is not None and bool(self.gateway.problems) and not self.connections

    @property
    def is_ready(self) -> bool:
        """Like `is_serving`, but independent of peers, so that servers can start in any order.

        A server is also ready while its first maximum age is unconfirmed. A rolling update then reaches every
        server, and one further update can carry all of their tokens.
        """
        serving = {card.serial for card in self.cards if not card.problem}
        if any(card.fault == NO_MAX_AGE and card.serial in serving for card in self.connections):
            return True
        if self.sharing is None:
            return self.is_serving
        if not self.cards:
            return self.gateway is not None and not self.gateway.problems
        return any(card.active and card.serial in serving for card in self.connections)

    @property
    def is_serving(self) -> bool:
        """True if the gateway can use a card or, on a server without a gateway, if a card serves."""
        if self.gateway is None:
            return any(card.problem is None for card in self.cards)
        sick = {card.serial for card in self.cards if card.problem}
        if self.sharing is not None:
            sick |= {serial for serial, card in self.sharing.cards.items() if card.is_down}
        return any(card.active and card.serial not in sick for card in self.gateway.cards)
