"""Assignment of registered cards to slots.

The first eight cards to join are matched to slots 0 to 7. Cards and slots rank each other by the same hash,
`slot_weight`, so greedy matching by descending weight gives a stable matching. Each later card takes the free
slot from 8 to 63 with the highest weight. A ninth or later card never affects an earlier card's slot, so
raising the card limit moves no card.

The result depends only on the registry entries and the limit, so every gateway computes the same plan.
`tests/vectors/routing.json` records the expected hashes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache, partial
from hashlib import blake2b
from typing import Final

from controlplane.model.cards import RegistryEntry
from controlplane.model.nvme import DEFAULT_CARD_LIMIT, MAX_CARD_LIMIT

LAYOUT_VERSION: Final = 1


@lru_cache(maxsize=2 * MAX_CARD_LIMIT**2)
def slot_weight(serial: str, slot: int) -> int:
    """Return the 64-bit preference between a card and a slot."""
    digest = blake2b(b"akv-slot-1\0" + bytes([slot]) + serial.encode(), digest_size=16).digest()
    return int.from_bytes(digest[:8], "little")


@dataclass(frozen=True, slots=True)
class SlotPlan:
    """Result of the matching.

    Attributes:
        slots: Serial by slot (0..63), in slot order.
        surplus: Serials of cards beyond the limit, in join order.
    """

    slots: Mapping[int, str]
    surplus: tuple[str, ...] = ()

    def slot_of(self, serial: str) -> int | None:
        """Slot that holds the card; None when the card has no slot."""
        return next((slot for slot, holder in self.slots.items() if holder == serial), None)


def match_slots(serials: Iterable[str]) -> dict[int, str]:
    """Match cards to slots. If weights are equal, the lower slot wins, and then the lower serial.

    Args:
        serials: Up to 64 distinct serials, in join order.

    Returns:
        Serial by slot, in slot order.
    """
    ordered = list(serials)
    first = ordered[:DEFAULT_CARD_LIMIT]
    later = ordered[DEFAULT_CARD_LIMIT:]
    ranked = sorted(
        (-slot_weight(serial, slot), slot, serial) for serial in first for slot in range(DEFAULT_CARD_LIMIT)
    )
    assigned: dict[int, str] = {}
    placed: set[str] = set()
    for _, slot, serial in ranked:
        if slot not in assigned and serial not in placed:
            assigned[slot] = serial
            placed.add(serial)
    for serial in later:
        free = (slot for slot in range(DEFAULT_CARD_LIMIT, MAX_CARD_LIMIT) if slot not in assigned)
        assigned[max(free, key=partial(slot_weight, serial))] = serial
    return dict(sorted(assigned.items()))


def plan_slots(registry: Iterable[RegistryEntry], limit: int) -> SlotPlan:
    """Assign slots to the `limit` cards that joined first."""
    ordered = sorted(registry, key=lambda entry: (entry.join_seq, entry.serial))
    serials = [entry.serial for entry in ordered]
    return SlotPlan(match_slots(serials[:limit]), tuple(serials[limit:]))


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
