"""Reconstructs the cards that a server had before a change. This module performs no I/O."""

from __future__ import annotations

from dataclasses import replace

from controlplane.server.drives.losses import Inventory, stored_cards
from controlplane.server.drives.plan import CardSpec, Drive
from controlplane.server.drives.saved import DriveList


def previous_cards(saved: DriveList, refused: DriveList, found: Inventory) -> list[CardSpec]:
    """Return the saved cards. If there are none, return the whole cards on the drives of `refused`."""
    cards = saved.cards or _cards_from_labels(saved, refused, found)
    return [
        replace(card, drives=tuple(_as_labelled(drive, saved, found) for drive in card.drives))
        for card in cards
    ]


def _cards_from_labels(saved: DriveList, refused: DriveList, found: Inventory) -> list[CardSpec]:
    groups: dict[str, tuple[Drive, ...]] = {}
    for stored in stored_cards(saved, found):
        drives = tuple(drive for drive in refused.drives if drive.id in stored.found)
        if stored.label.serial is not None and len(drives) == stored.label.width:
            groups.setdefault(stored.label.serial, drives)
    return [CardSpec(serial, number, drives) for number, (serial, drives) in enumerate(groups.items())]


def _as_labelled(drive: Drive, saved: DriveList, found: Inventory) -> Drive:
    """Return the drive with the current path, and with the label's capacity, which preserves the blocks."""
    paths = [path for path, contents in found.items() if contents.id == drive.id]
    if not paths:
        return drive
    path = drive.path if drive.path in paths else paths[0]
    label = found[path]
    keeps_label = label.capacity > 0 and label.format_number not in saved.discarded
    return replace(drive, path=path, capacity=label.capacity if keeps_label else drive.capacity)
