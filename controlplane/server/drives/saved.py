"""The file in which a server saves its drives and cards."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from controlplane.base.disk_errors import is_full
from controlplane.base.files import write_atomically
from controlplane.base.trusted_paths import require_trusted, resolve_trusted
from controlplane.gateway.server_paths import EARLIER_DIRECTORY
from controlplane.model.nvme import DEFAULT_DRIVES_PER_CARD
from controlplane.server.account import state_errors
from controlplane.server.drives.plan import CARD_FILE, CardSpec, Drive
from controlplane.server.errors import ServerError

DRIVES_FILE = "drives.json"
# Version 1 has only the fields `drives_per_card` and `cards`, and version 2 lacks `max_age`.
DRIVES_VERSION = 3
# An earlier release may serve a list without a maximum age, and refuses a list whose limit it would ignore.
_VERSION_WITHOUT_MAX_AGE = 2
_MAX_EARLIER_PATHS = 64


@dataclass(frozen=True, slots=True)
class DriveList:
    """The content of `DRIVES_FILE`.

    Attributes:
        unavailable: The files of the named drives that were only placeholders, and so are in no card.
        dropped: The ids of the drives that had failed when they left the list. They may return once repaired.
        discarded: The format numbers of cards whose blocks the user has given up. The confirmation is saved,
            because the installer confirms a change that only the unit's next start carries out.
        lost_clears: The format numbers of cards that have seen a clear which the server lacks. The watermark
            cannot show that any more once a later clear has raised it.
        earlier: The paths of the drives that have left the list, latest first. They may still hold blocks.
        max_age: The maximum age of blocks in seconds, or 0. A start that specifies none keeps it.
    """

    drives_per_card: int
    cards: list[CardSpec]
    unavailable: tuple[Path, ...] = ()
    dropped: tuple[int, ...] = ()
    discarded: tuple[int, ...] = ()
    lost_clears: tuple[int, ...] = ()
    earlier: tuple[Path, ...] = ()
    max_age: int = 0
    version: int = 1

    @property
    def drives(self) -> list[Drive]:
        return [drive for card in self.cards for drive in card.drives]


_FILE_FORMAT = TypeAdapter(DriveList)


@state_errors()
def load_drives(state: Path, *, strict: bool = False) -> DriveList:
    """Return the saved list, which is empty if there is none, or if it is corrupt and `strict` is False."""
    path = require_trusted(state / DRIVES_FILE)
    try:
        saved = _FILE_FORMAT.validate_json(path.read_bytes())
    except (FileNotFoundError, ValidationError) as error:
        if strict and isinstance(error, ValidationError):
            raise ServerError(
                f"{path} is corrupt; to keep the blocks, name the drives again with the same options"
            ) from error
        return DriveList(DEFAULT_DRIVES_PER_CARD, [], version=DRIVES_VERSION)
    directory = resolve_trusted(state)
    cards = [
        replace(card, drives=tuple(_follow_move(drive, directory) for drive in card.drives))
        for card in saved.cards
    ]
    return replace(saved, cards=cards)


def save_drives(state: Path, drives: DriveList) -> None:
    """Save the list durably. Raises OSError if the file cannot be written."""
    version = DRIVES_VERSION if drives.max_age else _VERSION_WITHOUT_MAX_AGE
    omitted = None if drives.max_age else {"max_age"}
    content = _FILE_FORMAT.dump_json(replace(drives, version=version), indent=2, exclude=omitted)
    with suppress(FileNotFoundError):
        if (state / DRIVES_FILE).read_bytes() == content:
            return
    try:
        write_atomically(state / DRIVES_FILE, content, 0o644)
    except OSError as error:
        if not (is_full(error) and _may_stay(load_drives(state), drives)):
            raise


def _may_stay(saved: DriveList, new: DriveList) -> bool:
    """Return True if a start with the list `new` is safe although the file keeps the list `saved`.

    The kernel may rename a disk at each boot, and the confirmation for a discarded format is harmless.
    """

    def essence(drives: DriveList) -> DriveList:
        cards = [
            replace(card, drives=tuple(replace(drive, disk=None) for drive in card.drives))
            for card in drives.cards
        ]
        return replace(drives, cards=cards, discarded=(), version=DRIVES_VERSION)

    is_later = saved.version > DRIVES_VERSION
    return not is_later and essence(saved) == essence(new) and set(new.discarded) <= set(saved.discarded)


def is_later_list(state: Path) -> bool:
    """Return True if a later release has written the list."""
    with state_errors(), suppress(FileNotFoundError, ValueError, KeyError, TypeError):
        return bool(json.loads(require_trusted(state / DRIVES_FILE).read_bytes())["version"] > DRIVES_VERSION)
    return False


def saved_cards(state: Path) -> list[CardSpec]:
    """Return the cards of the last run, which may still be running."""
    return load_drives(state).cards


def saved_named_drives(state: Path) -> list[Drive]:
    """Return the drives of the last run, without the default file."""
    return [drive for drive in load_drives(state).drives if not is_default_file(drive)]


def departed_paths(saved: DriveList, drives: Sequence[Drive]) -> tuple[Path, ...]:
    """Return the value of `DriveList.earlier` for a list of `drives` that replaces `saved`."""
    named = (drive.path for drive in saved.drives if not is_default_file(drive))
    used = {drive.path for drive in drives}
    return tuple(path for path in (*named, *saved.earlier) if path not in used)[:_MAX_EARLIER_PATHS]


def is_default_file(drive: Drive) -> bool:
    """Recognise the default file without its path, which changes if the state directory is moved."""
    return not drive.is_device and drive.mount is None


def _follow_move(drive: Drive, state: Path) -> Drive:
    """Correct the path of a file that has moved together with the state directory."""
    if is_default_file(drive):
        return replace(drive, path=state / CARD_FILE)
    earlier = state.with_name(EARLIER_DIRECTORY)
    if drive.path.is_relative_to(earlier) and not earlier.exists():
        return replace(drive, path=state / drive.path.relative_to(earlier))
    return drive
