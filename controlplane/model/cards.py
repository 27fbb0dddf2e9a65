"""Records of cards, hosts and health. Field annotations define what `store.codec` accepts from etcd."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum
from typing import Annotated, Literal

from pydantic import Field, FiniteFloat, PlainSerializer, PlainValidator

from controlplane.model.generations import DefaultGenerations, GenerationTable, NamespaceRecord
from controlplane.model.nvme import DEFAULT_CARD_LIMIT, MAX_CARD_LIMIT, CardPath, NamespaceUuid, Nqn, Serial

MAX_DRAIN_SECONDS = 3600


def _parse_flag(value: object) -> bool:
    if type(value) is not int or value not in (0, 1):
        raise ValueError("must be 0 or 1")
    return bool(value)


NonEmptyStr = Annotated[str, Field(min_length=1)]
# A boolean that is stored as 0 or 1.
NumericBool = Annotated[bool, PlainValidator(_parse_flag), PlainSerializer(int, return_type=int)]
RecordKind = Literal["config", "registry", "node", "card", "health", "namespace", "generations"]


class Health(IntEnum):
    """Health of a card as the leader writes it."""

    HEALTHY = 0
    SICK = 1
    UNKNOWN = 2


def _parse_health(value: object) -> Health:
    # Accept only integers. pydantic would read true as 1 (SICK), so a malformed record could mark a card
    # sick.
    if type(value) is not int:
        raise ValueError("must be 0, 1 or 2")
    return Health(value)


StrictHealth = Annotated[Health, PlainValidator(_parse_health)]


@dataclass(frozen=True, slots=True)
class PlannedStop:
    """Marks a drain that was started for a planned stop of `host`, and that is undone automatically.

    `revision` is the etcd revision just before the drain began.
    """

    host: NonEmptyStr
    revision: int
    drain_seconds: Annotated[int, Field(ge=0, le=MAX_DRAIN_SECONDS)]


@dataclass(frozen=True, slots=True)
class RegistryEntry:
    """A card's identity, join order and drain mark, stored at `/cluster/cards/<serial>`."""

    serial: Serial
    nqn: Nqn
    uuid: NamespaceUuid
    join_seq: Annotated[int, Field(ge=1, lt=2**63)]
    draining: bool = False
    planned_stop: PlannedStop | None = None

    @property
    def drained_by_operator(self) -> bool:
        """True for a drain that only an operator may undo."""
        return self.draining and self.planned_stop is None


@dataclass(frozen=True, slots=True)
class CardRecord:
    """A card as its host reports it, stored at `/targets/<host>/cards/<device>`.

    The serial identifies the card. The device name (xdpN) may change. `create_revision` is etcd's
    revision of the key's first write, and is set only in snapshots.
    """

    host: str
    device: str
    xdp_serial: NonEmptyStr
    nqn: NonEmptyStr
    uuid: str
    paths: tuple[CardPath, ...]
    state: NonEmptyStr = "running"
    create_revision: int = field(default=0, compare=False)


@dataclass(frozen=True, slots=True)
class HealthRecord:
    """The leader's health verdict, stored at `/targets/<host>/health/<device>`.

    The verdict applies only if `xdp_serial` matches the card record. `since` is in Unix seconds.
    """

    host: str
    device: str
    xdp_serial: NonEmptyStr
    health_xdp: StrictHealth
    last_known: StrictHealth
    since: FiniteFloat
    reason: str


@dataclass(frozen=True, slots=True)
class HostRecord:
    """A cluster host, stored at `/targets/<host>/node`."""

    host: str
    enabled: NumericBool
    witness: bool
    addresses: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ClusterConfig:
    """The cluster's identity and card limit, stored at `/cluster/config`. `created` is in Unix seconds."""

    name: NonEmptyStr
    created: FiniteFloat
    uuid: NonEmptyStr
    card_limit: Annotated[int, Field(ge=DEFAULT_CARD_LIMIT, le=MAX_CARD_LIMIT)] = DEFAULT_CARD_LIMIT


@dataclass(frozen=True, slots=True)
class UnreadableRecord:
    """Location of a record that exists but failed validation.

    Attributes:
        host: Empty for `config` and `registry` records.
        name: The device for `card` and `health` records, or the serial for `registry` records.
    """

    kind: RecordKind
    host: str = ""
    name: str = ""


@dataclass(frozen=True, slots=True)
class ClusterSnapshot:
    """All records under `/cluster/` and `/targets/` at one etcd revision.

    Attributes:
        problems: Operator-facing messages about invalid records.
        unreadable: Invalid records that were omitted. Readers must treat these as unknown, not as deleted.
    """

    revision: int
    config: ClusterConfig | None
    registry: tuple[RegistryEntry, ...] = ()
    hosts: tuple[HostRecord, ...] = ()
    cards: tuple[CardRecord, ...] = ()
    health: tuple[HealthRecord, ...] = ()
    problems: tuple[str, ...] = ()
    unreadable: tuple[UnreadableRecord, ...] = ()
    namespaces: tuple[NamespaceRecord, ...] = ()
    default_generations: DefaultGenerations = field(default_factory=DefaultGenerations)
    etcd_cluster_id: int = 0

    @property
    def card_limit(self) -> int:
        """The maximum number of cards that get a slot."""
        return self.config.card_limit if self.config is not None else DEFAULT_CARD_LIMIT

    @property
    def generations(self) -> GenerationTable:
        """The generation of every namespace."""
        defaults = self.default_generations
        cleared = {r.name: r.generation for r in self.namespaces}
        return GenerationTable(defaults.default, defaults.kept | cleared, self.revision)

    @property
    def generations_verified(self) -> bool:
        """False if the generations may be missing clears, because etcd was restored or recovered.

        The value becomes True again when the leader has pruned the generations (see `model.generations`).
        """
        return self.default_generations.etcd_cluster_id in {0, self.etcd_cluster_id}

    @property
    def enabled_cards(self) -> tuple[CardRecord, ...]:
        """The cards that enabled hosts report."""
        enabled = {record.host for record in self.hosts if record.enabled}
        return tuple(card for card in self.cards if card.host in enabled)
