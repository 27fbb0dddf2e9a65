"""Turns the paths that a user names into cards, and remembers them."""

from __future__ import annotations

import asyncio
import itertools
import os
import pwd
import secrets
import tempfile
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from akvcli.local.process import Process, wait_until
from akvcli.server import contents
from akvcli.server.contents import Label, is_whole, members_of
from akvcli.server.drives import (
    CARD_FILE,
    CardSpec,
    Drive,
    block_devices,
    locate,
    read_labels,
    require_refillable,
    room_at,
    take_file,
)
from akvcli.server.errors import DriveUnavailableError, ServerError
from akvcli.server.grouping import Candidate, group_drives
from controlplane.base.disk_errors import read_only_failure
from controlplane.base.files import write_atomically
from controlplane.base.logging import get_logger
from controlplane.base.nvme import DEFAULT_DRIVES_PER_CARD, MAX_CARD_LIMIT
from controlplane.base.trusted_paths import UntrustedPathError, require_trusted, resolve_trusted
from controlplane.base.units import format_bytes

log = get_logger("drives")

DRIVES_FILE = "drives.json"
MIN_CAPACITY = 16 << 20
# The default directory is usually on the system's drive.
_MAX_DEFAULT_CAPACITY = 64 << 30
_DEFAULT_SHARE_OF_FREE = 0.25
_SHARE_OF_FREE = 0.5

_CARD_LIST = TypeAdapter(list[CardSpec])


@dataclass(frozen=True, slots=True)
class _Request:
    """The arguments of `choose_cards`, the cards of the last run, and the file that needs no name."""

    capacity: int | None
    width: int
    regroup: bool
    user: pwd.struct_passwd | None
    remembered: Sequence[CardSpec]
    default: Path


@dataclass(slots=True)
class _Named:
    """The named drives in their order, and what they hold. The others in `drives` are blank."""

    drives: dict[Path, Drive] = field(default_factory=dict)
    labels: dict[Path, Label] = field(default_factory=dict)
    unavailable: set[Path] = field(default_factory=set)

    def is_blank(self, path: Path) -> bool:
        return path in self.drives and path not in self.labels and path not in self.unavailable


def choose_cards(
    named: Sequence[Path],
    capacity: int | None,
    state: Path,
    *,
    width: int = DEFAULT_DRIVES_PER_CARD,
    regroup: bool = False,
    user: pwd.struct_passwd | None = None,
) -> list[CardSpec]:
    """Return the cards to serve, and remember them. Drives are formatted once all have been checked.

    Args:
        named: Devices, files and directories. Without any, the remembered cards are returned, and without
            those, one on a file in `state`.
        capacity: Bytes to use of each new drive, or None to derive them from the drive. Cards that use less
            grow when they next start.
        state: The server's state directory.
        width: The most drives in a new card.
        regroup: Group the drives of existing cards too, which empties those that change.
        user: The account to which root lends the drives, and which may thus own their files.

    Raises:
        ServerError: A drive is unusable or holds other data, or only some drives of a card were named.
        UntrustedPathError: Another user controls a named drive, or the list of drives.
    """
    default = state / CARD_FILE
    remembered = _load(require_trusted(state / DRIVES_FILE), strict=not named)
    request = _Request(capacity, width, regroup, user, remembered, default)
    if not named and any(card.paths != [default] for card in request.remembered):
        cards = asyncio.run(_resume(request))
    else:
        try:
            cards = _claim(named, request)
        except PermissionError as error:
            raise ServerError(
                f"{error.filename}: permission denied; run this as root, or name a directory that you own"
            ) from error
    if cards != request.remembered:
        write_atomically(state / DRIVES_FILE, _CARD_LIST.dump_json(cards, indent=2), 0o644)
    candidates = [Candidate(path, card.drive_capacity, card.direct) for card in cards for path in card.paths]
    groups = group_drives(candidates, width, [card.paths for card in cards])
    if [[drive.path for drive in group] for group in groups] != [card.paths for card in cards]:
        log.info("The cards keep their drives and blocks; to regroup them, name the drives with --regroup")
    return cards


def _load(path: Path, *, strict: bool) -> list[CardSpec]:
    try:
        return _CARD_LIST.validate_json(path.read_bytes())
    except FileNotFoundError:
        return []
    except ValidationError as error:
        if not strict:
            return []
        raise ServerError(f"{path} is corrupt; name the drives again, which keeps their blocks") from error


async def _resume(request: _Request) -> list[CardSpec]:
    """Return the remembered cards. Blank drives that their cards no longer need become further cards."""
    if any(card.drive_capacity < (request.capacity or 0) for card in request.remembered):
        log.warning("The cards keep their size; name the drives to grow them")
    cards = []
    spare: dict[Candidate, Drive] = {}
    unneeded = await asyncio.gather(*map(_unneeded_drives, request.remembered))
    for card, blank in zip(request.remembered, unneeded, strict=True):
        spare |= {Candidate(drive.path, card.drive_capacity, card.direct): drive for drive in blank}
        cards.append(replace(card, drives=tuple(drive for drive in card.drives if drive not in blank)))
    # Their supervisor finds them blank, and has them formatted.
    for group in group_drives(list(spare), request.width):
        cards.append(_new_card(group, [spare[drive] for drive in group], None, cards))
    return cards if len(cards) <= MAX_CARD_LIMIT else list(request.remembered)


async def _unneeded_drives(card: CardSpec) -> list[Drive]:
    """Return the drives that may be formatted unasked, if the card is whole without them."""
    labels = await read_labels(card.paths)
    own = {path: label for path, label in labels.items() if label.serial == card.serial}
    if len(own) == len(card.drives):
        return []
    try:
        location = await locate(card)
    except UntrustedPathError:
        return []  # The card's supervisor reports it.
    blank = []
    if is_whole(location.members.values()):
        for drive in location.absent:
            with suppress(ServerError, OSError):
                await require_refillable(drive, card.drive_capacity)
                blank.append(drive)
    return blank


def _claim(paths: Sequence[Path], request: _Request) -> list[CardSpec]:
    named = asyncio.run(_inspect_all(paths, request))
    cards, to_format = asyncio.run(_plan(named, request))
    if len(cards) > MAX_CARD_LIMIT:
        raise ServerError(f"{len(cards)} cards are more than {MAX_CARD_LIMIT}; raise --drives-per-card")
    regroup_number = 1 + max((label.regroup for label in named.labels.values()), default=-1)
    for card in to_format:
        paths = [path for path in card.paths if path not in named.unavailable]
        _format(card, paths, regroup_number, request.user)
        labels = asyncio.run(read_labels(paths)).values()
        since = min((label.format_number for label in labels), default=card.since)
        cards[cards.index(card)] = replace(card, since=since)
    return sorted(cards, key=lambda card: card.number)


async def _inspect_all(paths: Sequence[Path], request: _Request) -> _Named:
    """A drive that is remembered may be unavailable, so that the same command works while it is late."""
    known = {drive.path: drive for card in request.remembered for drive in card.drives}
    paths = [_card_path(path.absolute(), known) for path in paths] or [request.default]
    for path in paths:
        require_trusted(path, service=request.user)
    _require_distinct([(path, _identity(path)) for path in paths], "are the same drive")
    named = _Named()
    results = await asyncio.gather(
        *(_inspect(path, known.get(path)) for path in paths), return_exceptions=True
    )
    for path, result in zip(paths, results, strict=True):
        if isinstance(result, DriveUnavailableError) and path in known and not request.regroup:
            named.drives[path] = known[path]
            named.unavailable.add(path)
            continue
        if isinstance(result, BaseException):
            raise result
        named.drives[path] = Drive(path, is_device=False) if path == request.default else Drive.at(path)
        if result is not None:
            named.labels[path] = result
    _require_distinct(list(named.labels.items()), "hold the same card")
    return named


def _card_path(named: Path, known: Mapping[Path, Drive]) -> Path:
    resolve_trusted(named)
    if named.is_block_device():
        return named
    if not named.exists():
        for path in (named, named.resolve(), named.resolve() / CARD_FILE):
            if path in known:
                return path
    path = named / CARD_FILE if named.is_dir() else named
    target = resolve_trusted(path)
    # A mistyped device must not become a file in memory.
    if target.is_relative_to("/dev") and not target.is_relative_to("/dev/shm"):  # noqa: S108
        raise ServerError(f"{named} is not a block device; `lsblk` lists them")
    if path.exists() and not path.is_file():
        raise ServerError(f"{path} is not a block device, a file or a directory")
    if not target.parent.is_dir():
        raise ServerError(f"the directory {target.parent} does not exist; create or mount it")
    return target


def _identity(path: Path) -> object:
    if not path.exists():
        return path
    status = path.stat()
    return status.st_rdev if path.is_block_device() else (status.st_dev, status.st_ino)


def _require_distinct(identities: Sequence[tuple[Path, object]], complaint: str) -> None:
    seen: dict[object, Path] = {}
    for path, identity in identities:
        if identity in seen:
            raise ServerError(f"{seen[identity]} and {path} {complaint}; name only one of them")
        seen[identity] = path


async def _inspect(path: Path, known: Drive | None) -> Label | None:
    """Return a card's label, or None for a blank drive. Raises ServerError for anything else."""
    exists = os.access(path, os.F_OK)
    if known is not None and not exists:
        known.require_mounted()
        if known.is_device or not path.parent.is_dir():
            raise DriveUnavailableError(f"{path}: the drive is missing")
    target = path if exists else path.parent
    if not os.access(target, os.R_OK | os.W_OK):
        raise ServerError(
            read_only_failure(target)
            or f"{target} is not writable; run this as root, or name a directory that you own"
        )
    if not exists:
        return None
    label = await contents.read_label(path)
    contents.require_writable(path)
    if label is None:
        await contents.require_blank(path)
    else:  # It may be busy, because the installer can run while the card does.
        await contents.require_no_signature(path)
    return label


async def _plan(named: _Named, request: _Request) -> tuple[list[CardSpec], list[CardSpec]]:
    """Return all cards, and those among them that must be formatted."""
    members = await _members_by_serial(named, request)
    whole = {serial: list(drives) for serial, drives in members.items() if is_whole(drives.values())}
    if request.regroup:
        groups = group_drives(_candidates(list(named.drives), named, request), request.width, whole.values())
        unchanged = [[drive.path for drive in group] for group in groups]
        kept = {serial: paths for serial, paths in whole.items() if paths in unchanged}
        for serial in members.keys() - kept.keys():
            log.warning("Regrouping empties a card", serial=serial)
    else:
        kept = _kept_drives(members, named, request)

    cards: list[CardSpec] = []
    numbers = {card.serial: card.number for card in request.remembered}
    for serial in sorted(kept, key=lambda serial: serial not in numbers):
        old = _as_found(serial, members.get(serial, {}), request)
        number = numbers[serial] if serial in numbers else _free_number([*cards, *request.remembered])
        cards.append(replace(old, number=number, drives=tuple(named.drives[path] for path in kept[serial])))
    refilled = [card.serial for card in cards if any(map(named.is_blank, card.paths))]

    taken = {path for card in cards for path in card.paths}
    free = [path for path in named.drives if path not in taken]
    growing = [card for card in cards if _grows(card, named, request)]
    candidates = _candidates([*free, *(path for card in growing for path in card.paths)], named, request)
    for drive in candidates:
        if (label := named.labels.get(drive.path)) and drive.capacity > label.capacity:
            await contents.require_zeros(drive.path, start=label.capacity)
    cards = [
        replace(card, drive_capacity=request.capacity or 0) if card in growing else card for card in cards
    ]

    groups = group_drives(candidates[: len(free)], request.width)
    new = _new_cards(groups, cards, members, named, request)
    return [*cards, *new], [*(card for card in cards if card.serial in refilled), *new]


async def _members_by_serial(named: _Named, request: _Request) -> dict[str, dict[Path, Label]]:
    """Return the named drives that are in the newest format of a card.

    Raises:
        ServerError: A card would be emptied, because a drive that it needs exists but was not named.
    """
    members = {}
    for serial in dict.fromkeys(label.serial for label in named.labels.values()):
        labels = {path: label for path, label in named.labels.items() if label.serial == serial}
        if not is_whole(members_of(labels).values()):
            remembered = [path for card in request.remembered for path in card.paths]
            devices = block_devices() if any(named.drives[path].is_device for path in labels) else []
            found = await read_labels([*labels, *remembered, *devices])
            labels |= {
                path: label
                for path, label in found.items()
                if label.serial == serial and label not in labels.values()
            }
        newest = members_of(labels)
        omitted = [str(path) for path in newest if path not in named.drives]
        if len(omitted) == len(newest):
            continue
        if omitted and not request.regroup:
            raise ServerError(
                f"the card {serial} also has {', '.join(omitted)}; name all of its drives, or pass --regroup "
                "to empty it"
            )
        members[serial] = {path: label for path, label in newest.items() if path in named.drives}
    return members


def _kept_drives(
    members: Mapping[str, Mapping[Path, Label]], named: _Named, request: _Request
) -> dict[str, list[Path]]:
    """Return the drives of each card that goes on: its members, and those of its drives that it awaits."""
    kept = {serial: list(drives) for serial, drives in members.items()}
    lacking = {serial for serial, drives in members.items() if not is_whole(drives.values())}
    for card in request.remembered:
        if unavailable := [path for path in card.paths if path in named.unavailable]:
            if card.serial not in kept:
                lacking.add(card.serial)
            kept.setdefault(card.serial, []).extend(unavailable)
        if card.serial in lacking:  # If one of its drives was erased, it has no blocks to lose.
            erased = filter(named.is_blank, card.paths)
            kept[card.serial] += [path for path in erased if room_at(path) >= card.drive_capacity]
    for serial in lacking:
        log.warning("A card lacks a drive, and starts empty unless that returns in time", serial=serial)
    return {serial: [path for path in named.drives if path in paths] for serial, paths in kept.items()}


def _as_found(serial: str, members: Mapping[Path, Label], request: _Request) -> CardSpec:
    """Return a card's capacity and kind of I/O. Its labels know them better than the last run."""
    for label in members.values():
        return CardSpec(serial, 0, label.capacity, label.direct, (), since=label.format_number)
    return next(card for card in request.remembered if card.serial == serial)


def _grows(card: CardSpec, named: _Named, request: _Request) -> bool:
    if request.capacity is None or request.capacity == card.drive_capacity:
        return False
    if request.capacity < card.drive_capacity:
        reason = "shrinking would empty it"
    elif named.unavailable.intersection(card.paths):
        reason = "one of its drives is unavailable"
    else:
        return True
    log.warning(f"A card keeps its size, because {reason}", serial=card.serial)
    return False


def _candidates(paths: Sequence[Path], named: _Named, request: _Request) -> list[Candidate]:
    """Return what a card could use of each drive. Raises ServerError if one has too little room."""
    sharers = Counter(path.parent.stat().st_dev for path in paths if _needs_room(path, named, request))
    candidates = []
    for path in paths:
        label = named.labels.get(path)
        if label is not None and not _needs_room(path, named, request):
            capacity = request.capacity or label.capacity
        else:
            capacity = _new_capacity(path, room_at(path, sharers[path.parent.stat().st_dev]), request)
        candidates.append(Candidate(path, capacity, label.direct if label else _supports_direct_io(path)))
    return candidates


def _needs_room(path: Path, named: _Named, request: _Request) -> bool:
    return path not in named.labels or named.labels[path].capacity < (request.capacity or 0)


def _new_capacity(path: Path, room: int, request: _Request) -> int:
    if path == request.default:
        share = min(int(room * _DEFAULT_SHARE_OF_FREE), _MAX_DEFAULT_CAPACITY)
    else:
        share = int(room * _SHARE_OF_FREE)
    size = contents.size_of(path) if path.exists() else 0
    capacity = max(request.capacity or size or share, MIN_CAPACITY)
    if capacity > room:
        raise ServerError(
            f"{path} has room for {format_bytes(room)}, but its card needs {format_bytes(capacity)}; "
            "free space there, lower --capacity or name another drive"
        )
    return capacity


def _supports_direct_io(path: Path) -> bool:
    if path.is_block_device():
        return True
    with suppress(OSError), tempfile.NamedTemporaryFile(dir=path.parent) as probe:
        os.close(os.open(probe.name, os.O_RDONLY | os.O_DIRECT))
        return True
    return False


def _new_cards(
    groups: Sequence[Sequence[Candidate]],
    kept: Sequence[CardSpec],
    members: Mapping[str, Mapping[Path, Label]],
    named: _Named,
    request: _Request,
) -> list[CardSpec]:
    """Give the groups the serials of emptied and erased cards, so that a cluster gets few dead ones."""
    ended = {serial: set(drives) for serial, drives in members.items()}
    for card in request.remembered:
        if all(map(named.is_blank, card.paths)):
            ended.setdefault(card.serial, set(card.paths))
    for card in kept:
        ended.pop(card.serial, None)
    serials: dict[int, str] = {}
    pairs = itertools.product(range(len(groups)), ended)
    shared = {(index, serial): sum(d.path in ended[serial] for d in groups[index]) for index, serial in pairs}
    for index, serial in sorted(shared, key=lambda pair: -shared[pair]):
        if index not in serials and serial not in serials.values():
            serials[index] = serial

    numbers = {card.serial: card.number for card in request.remembered}
    heirs = [card for card in request.remembered if card.serial in serials.values()]
    cards: list[CardSpec] = []
    for index, group in enumerate(groups):
        drives = [named.drives[drive.path] for drive in group]
        card = _new_card(group, drives, serials.get(index), [*kept, *heirs, *cards])
        cards.append(replace(card, number=numbers.get(card.serial, card.number)))
    return cards


def _new_card(
    group: Sequence[Candidate], drives: Sequence[Drive], serial: str | None, others: Sequence[CardSpec]
) -> CardSpec:
    # The serial must stay unique in any cluster that the server joins later.
    serial = serial or f"AKV{secrets.token_hex(6).upper()}"
    capacity = min(drive.capacity for drive in group)
    return CardSpec(serial, _free_number(others), capacity, group[0].direct, tuple(drives), since=0)


def _free_number(cards: Sequence[CardSpec]) -> int:
    return min(set(range(len(cards) + 1)) - {card.number for card in cards})


def _format(
    card: CardSpec, paths: Sequence[Path], regroup_number: int, user: pwd.struct_passwd | None
) -> None:
    """Write the card's labels, so that no later start has to trust a device name."""
    names = ", ".join(map(str, paths))
    log.info("Creating a card", serial=card.serial, drives=names, size=format_bytes(card.capacity))
    try:
        tempfile.gettempdir()
    except FileNotFoundError as error:
        raise ServerError(f"{error.strerror}; free space in one of them") from error
    for path in paths:
        take_file(path, user, create=True)
    command = [*card.command(paths), f"--regroup={regroup_number}", "--format-only"]
    with (
        tempfile.TemporaryDirectory(prefix="akv-") as directory,
        Process(f"the card on {names}", command, Path(directory, "log")) as process,
    ):
        wait_until(lambda: not process.running, f"a card on {names}")
        if process.returncode != 0:
            reason = process.read_log().strip().rpartition("\n")[2] or f"exit code {process.returncode}"
            raise ServerError(f"cannot create a card on {names}: {reason}")
