"""Decides which stored blocks a start would discard. This module performs no I/O.

The card has the same rules in softcard/store/loss.cpp, for drives that appear only after this check.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path

from controlplane.base.units import format_bytes
from controlplane.server.drives.inspection import Contents
from controlplane.server.drives.plan import CardSpec
from controlplane.server.drives.saved import DriveList

# The contents of each drive that answers, by its current path.
Inventory = Mapping[Path, Contents]


@dataclass(frozen=True, slots=True)
class Conditions:
    """The settings of a start that matter to stored blocks, apart from the drives.

    Attributes:
        rdma: A card listens at an RDMA address.
        epoch: The epoch of the saved clears, or None if the clears are not checked.
        watermark: The watermark of the saved clears, or None if the cards ignore it.
        given_up: If the start gives up clears, a clause that says why.
        has_damaged_clears: The saved clears are damaged, so no earlier block can be served anyway.
    """

    rdma: bool = False
    epoch: int | None = None
    watermark: int | None = None
    given_up: str | None = None
    has_damaged_clears: bool = False


@dataclass(frozen=True, slots=True)
class StoredCard:
    """Drives that were formatted together.

    Attributes:
        label: The label of one drive. If no drive answers, a guess with the format number 0.
        found: The path of each drive that answers, by id.
        awaited: The saved paths of the drives that do not answer and may belong to this card, by id.
        listed: The card of the saved list that includes all of these drives, if any.
    """

    label: Contents
    found: Mapping[int, Path]
    awaited: Mapping[int, Path]
    listed: CardSpec | None

    @property
    def drive_ids(self) -> set[int]:
        return {*self.found, *self.awaited}

    @property
    def is_whole(self) -> bool:
        return len(self.found) == self.label.width


class Cause(Enum):
    GIVEN_UP_CLEARS = auto()
    OTHER_FORMAT = auto()
    LOST_CLEARS = auto()
    # The result of a fault, such as a drive that leaves or returns. It needs no confirmation.
    REPAIR = auto()
    DRIVES = auto()
    LAYOUT = auto()
    UNKNOWN_AGE = auto()


@dataclass(frozen=True, slots=True)
class Loss:
    """A card whose blocks would be discarded. `reason` is a clause for the user."""

    card: StoredCard
    cause: Cause
    reason: str


def find_losses(saved: DriveList, planned: DriveList, found: Inventory, conditions: Conditions) -> list[Loss]:
    """Return the cards in `found` or in `saved` that a start with the `planned` list would empty."""
    losses = (_loss_of(card, saved, planned, conditions) for card in stored_cards(saved, found))
    return [loss for loss in losses if loss is not None]


def stored_cards(saved: DriveList, found: Inventory) -> Iterator[StoredCard]:
    """Yield the cards whose blocks may still be readable, without the remains of dropped or erased drives."""
    formats: dict[tuple[str, int], dict[int, Path]] = defaultdict(dict)
    for path, contents in found.items():
        if contents.id is not None and contents.serial is not None:
            formats[contents.serial, contents.format_number].setdefault(contents.id, path)
    for (serial, number), paths in formats.items():
        label = min((found[path] for path in paths.values()), key=lambda contents: contents.capacity)
        listed = next((card for card in saved.cards if _includes(card, label, set(paths))), None)
        is_whole = len(paths) == label.width
        awaited = _awaited_drives(listed, found) if listed and not is_whole else {}
        is_outdated = any(other == serial and later > number for other, later in formats)
        is_erased = listed is not None and len(paths) + len(awaited) < label.width
        if is_whole or label.other_format or not (is_outdated or is_erased):
            yield StoredCard(label, paths, awaited, listed)
    for card in saved.cards:
        if len(awaited := _awaited_drives(card, found)) == len(card.drives):
            guess = Contents(serial=card.serial, width=len(card.drives), capacity=card.drive_capacity)
            yield StoredCard(replace(guess, max_age=saved.max_age), {}, awaited, card)


def dropped_drives(saved: DriveList, planned: DriveList, found: Inventory) -> tuple[int, ...]:
    """Return the value of `DriveList.dropped` for the planned list."""
    dropped = set(saved.dropped)
    for stored in stored_cards(saved, found):
        if stored.listed and stored.is_whole:
            dropped |= stored.listed.drive_ids - stored.drive_ids
    return tuple(sorted(dropped - {drive.id for drive in planned.drives}))


def _includes(card: CardSpec, label: Contents, drive_ids: set[int]) -> bool:
    return card.serial == label.serial and drive_ids <= card.drive_ids and label.width <= len(card.drives)


def _awaited_drives(card: CardSpec, found: Inventory) -> dict[int, Path]:
    """Return the card's drives that have neither been found, nor been replaced with a blank drive."""
    ids = {contents.id for contents in found.values()}
    blank = {path for path, contents in found.items() if contents.id is None}
    return {drive.id: drive.path for drive in card.drives if drive.id not in ids and drive.path not in blank}


def _loss_of(stored: StoredCard, saved: DriveList, planned: DriveList, conditions: Conditions) -> Loss | None:
    card = next((card for card in planned.cards if card.drive_ids & stored.drive_ids), None)
    if conditions.given_up and not conditions.has_damaged_clears:
        # A new epoch also affects the drives that this start does not use.
        return Loss(stored, Cause.GIVEN_UP_CLEARS, conditions.given_up)
    if card is None:
        return None
    if stored.label.other_format:
        return Loss(stored, Cause.OTHER_FORMAT, stored.label.other_format)
    # Unreachable blocks would only take space. A cluster's cards, which have no watermark, also hold the
    # blocks of other gateways.
    is_unreachable = stored.listed and conditions.has_damaged_clears and conditions.watermark is not None
    if stored.found and (is_unreachable or _lacks_clears(stored.label, saved, conditions)):
        cause = Cause.REPAIR if stored.listed and conditions.has_damaged_clears else Cause.LOST_CLEARS
        text = "the server has lost or given up a clear that may apply to them, as with a new --dir"
        return Loss(stored, cause, text)
    if not _keeps_drives(stored, card):
        cause = Cause.REPAIR if stored.listed and _is_repair(saved, planned) else Cause.DRIVES
        paths = ", ".join(sorted(str(drive.path) for drive in card.drives))
        return Loss(stored, cause, f"their card would change to {paths}")
    return _loss_in_place(stored, card, planned, conditions)


def _loss_in_place(
    stored: StoredCard, card: CardSpec, planned: DriveList, conditions: Conditions
) -> Loss | None:
    """Return the loss of a card that keeps its drives."""
    if reason := _layout_change(stored, card, conditions):
        return Loss(stored, Cause.LAYOUT, reason)
    if planned.max_age and not stored.label.max_age:
        return Loss(
            stored, Cause.UNKNOWN_AGE, "their card has run without --max-age, so their age is unknown"
        )
    return None


def _lacks_clears(label: Contents, saved: DriveList, conditions: Conditions) -> bool:
    if conditions.epoch is not None and label.epoch != conditions.epoch:
        return True
    if conditions.watermark is None or label.watermark == conditions.watermark:
        return False
    return label.watermark > conditions.watermark or label.format_number in saved.lost_clears


def _keeps_drives(stored: StoredCard, card: CardSpec) -> bool:
    """Return True if `card` has the same drives as before, including any that it has dropped."""
    if card.serial != stored.label.serial:
        return False
    is_as_listed = stored.listed is not None and card.drive_ids == stored.listed.drive_ids
    return is_as_listed or (stored.is_whole and card.drive_ids == stored.drive_ids)


def _is_repair(saved: DriveList, planned: DriveList) -> bool:
    """Return True if the lists differ only in repaired drives, and in other drives at the same paths."""
    before = {drive.id: drive for drive in saved.drives}
    after = {drive.id: drive for drive in planned.drives}
    departed = {drive.path for drive in saved.drives if drive.id not in after}
    arrived = {drive.path for drive in planned.drives if drive.id not in (*before, *saved.dropped)}
    has_same_paths = {*departed, *saved.unavailable} == {*arrived, *planned.unavailable}
    has_same_sizes = all(before[kept].capacity == after[kept].capacity for kept in before.keys() & after)
    has_same_options = has_same_sizes and saved.drives_per_card == planned.drives_per_card
    return before.keys() != after.keys() and has_same_paths and has_same_options


def _layout_change(stored: StoredCard, card: CardSpec, conditions: Conditions) -> str | None:
    label = stored.label
    sizes = f"from {format_bytes(label.capacity)} to {format_bytes(card.drive_capacity)} per drive"
    if card.drive_capacity < label.capacity:
        return f"their card shrinks {sizes}"
    if label.growth_limit is not None and card.drive_capacity > max(label.growth_limit, label.capacity):
        return f"their card's segments are too small to grow {sizes}"
    if conditions.rdma and not label.fits_rdma:
        return "a first RDMA address lowers the size limit of their card's values"
    if card.drives[0].direct and not label.aligned:
        return "their card was not formatted for direct I/O"
    return None
