"""The slot plan that the control process sends to the dataplane, and log events for plan changes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Literal

from controlplane.model.cards import RegistryEntry
from controlplane.model.generations import GenerationTable
from controlplane.model.namespace_names import name_fields
from controlplane.model.nvme import CardPath
from controlplane.model.slots import LAYOUT_VERSION, SlotPlan, fingerprint, match_slots, moved_slots

# Placeholder for the cluster UUID when the cards come from `storage_devices` in gateway.yaml.
FIXED_LIST = "storage_devices"


class UnroutableReason(StrEnum):
    """Cause of a card being out of service. The values appear in logs and in `SlotAssignment.reason`."""

    HOST_DISABLED = "host disabled"
    ABSENT = "absent"
    SICK = "sick"


@dataclass(frozen=True, slots=True)
class PlannedCard:
    """A card in its slot (0..63). The dataplane disconnects a card that has no paths."""

    slot: int
    serial: str
    nqn: str
    uuid: str
    paths: tuple[CardPath, ...]
    reason: UnroutableReason | None = None
    draining: bool = False

    @property
    def routable(self) -> bool:
        return self.reason is None


@dataclass(frozen=True, slots=True)
class GatewayPlan:
    """The cards of a cluster, ordered by slot. The sequence number is added when the plan is sent."""

    cluster_uuid: str
    num_dbs: int
    cards: tuple[PlannedCard, ...]
    layout_version: int = LAYOUT_VERSION
    generations: GenerationTable | None = None

    @property
    def slot_plan(self) -> SlotPlan:
        return SlotPlan({card.slot: card.serial for card in self.cards})

    @property
    def fingerprint(self) -> str:
        """Hash of the slot assignment and key layout, as 16 hex digits."""
        return fingerprint(self.layout_version, self.num_dbs, self.slot_plan.slots)

    @property
    def routable(self) -> tuple[int, ...]:
        """Slots whose cards are in service."""
        return tuple(card.slot for card in self.cards if card.routable)


def fixed_plan(devices: Iterable[tuple[RegistryEntry, tuple[CardPath, ...]]], num_dbs: int) -> GatewayPlan:
    """Build the plan for `storage_devices`. The order of the cards does not affect their slots.

    Args:
        devices: At most 64 cards with their paths. A card without a path is marked absent.
        num_dbs: Partitions of a card's key space.
    """
    known = {entry.serial: (entry, paths) for entry, paths in devices}
    slots = match_slots(sorted(known))
    cards = []
    for slot, serial in slots.items():
        entry, paths = known[serial]
        reason = None if paths else UnroutableReason.ABSENT
        cards.append(PlannedCard(slot, serial, entry.nqn, entry.uuid, paths, reason))
    return GatewayPlan(FIXED_LIST, num_dbs, tuple(cards))


Level = Literal["info", "warning", "error"]


@dataclass(frozen=True, slots=True)
class Event:
    """A structured log entry. `text` is constant so that operators can search for it."""

    text: str
    level: Level = "info"
    fields: Mapping[str, object] = field(default_factory=dict)


def plan_events(before: GatewayPlan | None, after: GatewayPlan) -> list[Event]:
    """Describe the differences between two plans as log entries."""
    if before is None:
        return [Event("Cluster plan in use", fields={"cards": len(after.cards)})]
    old = {card.serial: card for card in before.cards}
    new = {card.serial: card for card in after.cards}
    both = [(old[serial], new[serial]) for serial in new if serial in old]
    return [
        *_slot_events(before, after),
        *(_joined(card) for card in after.cards if card.serial not in old),
        *(_forgotten(card) for card in before.cards if card.serial not in new),
        *(event for pair in both for event in _card_events(*pair)),
        *(_drain_event(card) for previous, card in both if card.draining != previous.draining),
        *_generation_events(before.generations or GenerationTable(), after.generations or GenerationTable()),
    ]


def _generation_events(before: GenerationTable, after: GenerationTable) -> list[Event]:
    if after.default != before.default:
        return [Event("Cluster generations replaced", fields={"namespaces": len(after.namespaces)})]
    return [
        Event("Cluster namespace cleared", fields={**name_fields(name), "generation": generation})
        for name, generation in sorted(after.namespaces.items())
        if generation != before.of(name)
    ]


def _slot_events(before: GatewayPlan, after: GatewayPlan) -> list[Event]:
    moved = moved_slots(before.slot_plan, after.slot_plan)
    if not moved:
        return []
    moves = [f"{s}: {before.slot_plan.slot_of(s)} -> {after.slot_plan.slot_of(s)}" for s in moved]
    fields = {"moved": moves, "previous_fingerprint": before.fingerprint}
    return [Event("Cluster slot plan changed", "warning", fields)]


def _joined(card: PlannedCard) -> Event:
    fields = {"serial": card.serial, "slot": card.slot, "routable": card.routable, "reason": card.reason}
    return Event("Cluster card joined", fields=fields)


def _forgotten(card: PlannedCard) -> Event:
    return Event("Cluster card forgotten", "warning", {"serial": card.serial, "slot": card.slot})


def _drain_event(card: PlannedCard) -> Event:
    text = "Cluster card draining" if card.draining else "Cluster card drain undone"
    return Event(text, fields={"serial": card.serial, "slot": card.slot})


def _card_events(old: PlannedCard, new: PlannedCard) -> list[Event]:
    fields = {"serial": new.serial, "slot": new.slot}
    if new.routable and not old.routable:
        return [Event("Cluster card in service", fields={**fields, "was": old.reason})]
    if not new.routable and new.reason != old.reason:
        return [Event("Cluster card out of service", "warning", {**fields, "reason": new.reason})]
    if new.routable and (new.paths, new.uuid) != (old.paths, old.uuid):
        paths = [f"{path.transport} {path.traddr} {path.trsvcid}" for path in new.paths]
        return [Event("Cluster card paths changed", fields={**fields, "paths": paths, "uuid": new.uuid})]
    return []
