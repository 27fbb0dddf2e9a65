"""Assigns the listed drives to cards. This module performs no I/O."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

# Name of the file that a card uses in a directory given as a drive, or in the state directory by default.
CARD_FILE = "akv.card"
# Minimum ratio of the smallest to the largest drive of a card. A card uses the same capacity on every drive,
# so the additional space of a larger drive is wasted.
_MIN_SIZE_RATIO = 0.9


@dataclass(frozen=True, slots=True)
class Drive:
    """A listed device or file.

    Attributes:
        id: The number in the drive's label, by which the drive is found if `path` changes.
        capacity: Bytes that a card may use.
        direct: Whether the drive supports direct I/O.
        mount: The mount point of a file's file system, or None for a device or the default file in the state
            directory. A card's restart can recreate a missing file only if this field is set.
        hardware_id: The device's WWID, serial number or backing file, by which the operator can identify a
            missing device after the kernel's device names have changed.
        disk: The name of the whole device that holds the drive, if it is known. Drives may share a disk.
        trusted: The user has accepted that the file's volume cannot keep the file private.
    """

    path: Path
    id: int
    capacity: int
    direct: bool
    is_device: bool = False
    mount: Path | None = None
    hardware_id: str | None = None
    disk: str | None = None
    trusted: bool = False


@dataclass(frozen=True, slots=True)
class Label:
    """The card that a drive belongs to, according to the drive's label.

    `width` is the card's number of drives. `format_number` increases whenever the card starts empty.
    """

    serial: str
    format_number: int
    width: int


@dataclass(frozen=True, slots=True)
class CardSpec:
    """A planned card. `drives` includes failed drives, and `number` selects the card's id and port."""

    serial: str
    number: int
    drives: tuple[Drive, ...]

    @property
    def nqn(self) -> str:
        return f"nqn.2026-01.example.akv:{self.serial.lower()}"

    @property
    def drive_capacity(self) -> int:
        return min(drive.capacity for drive in self.drives)

    @property
    def capacity(self) -> int:
        return self.drive_capacity * len(self.drives)

    @property
    def drive_ids(self) -> set[int]:
        return {drive.id for drive in self.drives}


def disk_share(card: CardSpec, cards: Sequence[CardSpec]) -> float:
    """Return the card's fraction of the space that all `cards` use on the card's disks."""
    disks = {drive.disk for drive in card.drives if drive.disk}

    def space_of(spec: CardSpec) -> int:
        return spec.drive_capacity * sum(drive.disk in disks for drive in spec.drives)

    return space_of(card) / sum(map(space_of, cards)) if disks else 1.0


def plan_cards(
    drives: Sequence[Drive],
    labels: Mapping[int, Label],
    previous: Sequence[CardSpec],
    width: int,
    new_serials: Iterator[str],
) -> list[CardSpec]:
    """Group similar drives into as few cards as possible, with drive counts that differ by at most one.

    An existing card keeps its drives if it fits this grouping. A failed drive counts like any other listed
    drive, so that the failure changes no other card. Existing serials are used before new serials.

    Args:
        drives: All listed drives.
        labels: The labels that were read, by drive id.
        previous: The last plan, which determines the card of each drive that has no current label.
        width: The maximum number of drives per card.
        new_serials: Serials for further cards. Those of existing cards are skipped.
    """
    existing = _existing_cards(drives, labels, previous)
    # If only one of two cards can keep its drives, prefer the card that has lost no drive.
    intact = [card.drive_ids for card in previous]
    to_keep = sorted(existing.values(), key=lambda ids: ids not in intact)
    groups = [group for similar in _similar_sets(drives) for group in _divide(similar, width, to_keep)]

    def shared_drives(pair: tuple[tuple[Drive, ...], str]) -> int:
        return sum(drive.id in existing[pair[1]] for drive in pair[0])

    serials: dict[tuple[Drive, ...], str] = {}
    for group, serial in sorted(itertools.product(groups, existing), key=shared_drives, reverse=True):
        if group not in serials and serial not in serials.values():
            serials[group] = serial

    numbers = {card.serial: card.number for card in previous if card.serial in serials.values()}
    free_numbers = (number for number in itertools.count() if number not in numbers.values())
    free_serials = (serial for serial in new_serials if serial not in existing)
    cards = []
    for group in groups:
        serial = serials.get(group) or next(free_serials)
        cards.append(CardSpec(serial, numbers[serial] if serial in numbers else next(free_numbers), group))
    return sorted(cards, key=lambda card: card.number)


def _existing_cards(
    drives: Sequence[Drive], labels: Mapping[int, Label], previous: Sequence[CardSpec]
) -> dict[str, set[int]]:
    """Return the ids of each card's listed drives. A dropped drive's outdated label is ignored."""
    oldest_first = sorted(labels.values(), key=lambda label: label.format_number)
    newest = {label.serial: label for label in oldest_first}
    owners = {drive.id: card.serial for card in previous for drive in card.drives}
    owners |= {drive_id: label.serial for drive_id, label in labels.items() if label == newest[label.serial]}
    # Adopt a serial from the labels only if all drives of that card are present. If only some of the drives
    # were moved here from another server, the other server continues to use the serial.
    whole = [label.serial for label in newest.values() if oldest_first.count(label) == label.width]
    serials = [*(card.serial for card in previous), *whole]
    return {serial: {drive.id for drive in drives if owners.get(drive.id) == serial} for serial in serials}


def _similar_sets(drives: Sequence[Drive]) -> Iterator[list[Drive]]:
    while drives:
        largest = max(drives, key=lambda drive: drive.capacity)
        least = largest.capacity * _MIN_SIZE_RATIO
        similar = [drive for drive in drives if drive.direct == largest.direct and drive.capacity >= least]
        drives = [drive for drive in drives if drive not in similar]
        yield similar


def _divide(drives: Sequence[Drive], width: int, to_keep: Sequence[set[int]]) -> Iterator[tuple[Drive, ...]]:
    """Split similar drives into balanced groups, preserving each group of ids in `to_keep` that fits."""
    count = math.ceil(len(drives) / width)
    widths = [len(drives[number::count]) for number in range(count)]
    for ids in to_keep:
        group = tuple(drive for drive in drives if drive.id in ids)
        if len(group) == len(ids) and len(group) in widths:
            widths.remove(len(group))
            drives = [drive for drive in drives if drive not in group]
            yield group
    for size in widths:
        yield tuple(drives[:size])
        drives = drives[size:]
