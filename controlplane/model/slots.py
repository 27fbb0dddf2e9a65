"""Assignment of registered cards to the 8 slots.

Cards and slots rank each other by the same hash, so greedy matching by descending weight is stable. The
result depends only on the set of registry entries, so every gateway computes the same plan.
`tests/vectors/routing.json` pins the hashes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from controlplane.model.cards import RegistryEntry

SLOTS: Final = 8
LAYOUT_VERSION: Final = 1


@lru_cache(maxsize=1024)
def slot_weight(serial: str, slot: int) -> int:
    """Return the 64-bit preference between a card and a slot."""
    digest = blake2b(b"akv-slot-1\0" + bytes([slot]) + serial.encode(), digest_size=16).digest()
    return int.from_bytes(digest[:8], "little")


@dataclass(frozen=True, slots=True)
class SlotPlan:
    """Result of the matching.

    Attributes:
        slots: Serial by slot (0..7), in slot order.
        surplus: Serials of cards beyond the eighth, in join order.
    """

    slots: Mapping[int, str]
    surplus: tuple[str, ...] = ()

    def slot_of(self, serial: str) -> int | None:
        """Slot that holds the card; None when the card has no slot."""
        return next((slot for slot, holder in self.slots.items() if holder == serial), None)


def match_slots(serials: Iterable[str]) -> dict[int, str]:
    """Match up to 8 distinct serials to slots. Ties go to the lower slot, then the lower serial."""
    ranked = sorted((-slot_weight(serial, slot), slot, serial) for serial in serials for slot in range(SLOTS))
    assigned: dict[int, str] = {}
    placed: set[str] = set()
    for _, slot, serial in ranked:
        if slot not in assigned and serial not in placed:
            assigned[slot] = serial
            placed.add(serial)
    return dict(sorted(assigned.items()))


def plan_slots(registry: Iterable[RegistryEntry]) -> SlotPlan:
    """Assign slots to the 8 cards that joined first."""
    ordered = sorted(registry, key=lambda entry: (entry.join_seq, entry.serial))
    serials = [entry.serial for entry in ordered]
    return SlotPlan(match_slots(serials[:SLOTS]), tuple(serials[SLOTS:]))


def moved_slots(before: SlotPlan, after: SlotPlan) -> tuple[str, ...]:
    """Return the serials that are in both plans but in different slots."""
    old = {serial: slot for slot, serial in before.slots.items()}
    return tuple(serial for slot, serial in after.slots.items() if old.get(serial, slot) != slot)


def fingerprint(layout_version: int, num_dbs: int, slots: Mapping[int, str]) -> str:
    """Hash the key layout and slot assignment to 16 hex digits, for comparing gateways."""
    message = bytearray(b"akv-plan-1\0")
    message += layout_version.to_bytes(4, "little") + num_dbs.to_bytes(4, "little")
    for slot, serial in sorted(slots.items()):
        name = serial.encode()
        message += bytes([slot]) + len(name).to_bytes(2, "little") + name
    return blake2b(message, digest_size=16).hexdigest()[:16]
