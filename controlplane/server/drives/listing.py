"""Checks and labels the drives that the user specifies, and assigns them to cards."""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import os
import pwd
import secrets
import shutil
import stat
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from controlplane.base.disk_errors import read_only_failure
from controlplane.base.logging import get_logger
from controlplane.base.trusted_paths import (
    UntrustedPathError,
    resolve_shared,
    resolve_trusted,
    user_name,
)
from controlplane.base.units import format_bytes
from controlplane.model.nvme import MAX_CARD_LIMIT
from controlplane.server.drives import inspection
from controlplane.server.drives.access import BLOCK_DEVICES, require_present
from controlplane.server.drives.files import (
    descriptor_path,
    make_private,
    open_drive,
    require_own,
    require_private_volume,
)
from controlplane.server.drives.inspection import Contents
from controlplane.server.drives.inventory import take_inventory
from controlplane.server.drives.plan import CARD_FILE, CardSpec, Drive, Label, plan_cards
from controlplane.server.drives.saved import (
    DriveList,
    departed_paths,
    is_default_file,
    load_drives,
    save_drives,
)
from controlplane.server.errors import DriveUnavailableError, ServerError
from controlplane.server.volumes import has_direct_io, has_fallocate, nearest_existing

log = get_logger("drives")

# Marks a directory as the placeholder of an unavailable drive, and holds the reason. See prepare_node.py.
UNAVAILABLE_FILE = "akv.unavailable"
MIN_CAPACITY = 16 << 20
# Default size limit of a file whose volume mainly serves other purposes. See `_preferred_capacity`.
_MAX_MODEST_CAPACITY = 64 << 30
# A volume with more free space than this is shared by many users, or reports a made-up number.
_MAX_PLAUSIBLE_SPACE = 256 << 40
_UNKNOWN_SPACE = 1 << 62
# A default size leaves this share of a file system free. A kubelet deletes images below 15 %, and evicts pods
# below 10 %.
_FREE_PERCENT = 20
# Room for a new file's metadata and for the server's own files, which may be on the same file system.
_OVERHEAD_BYTES = 4 << 20
# A default that `_FREE_PERCENT` reduces below this size causes a warning.
_SMALL_CAPACITY = 1 << 30


def choose_cards(  # noqa: PLR0913
    named: Sequence[Path],
    capacity: int | None,
    state: Path,
    *,
    width: int | None = None,
    user: pwd.struct_passwd | None = None,
    serial_seed: str | None = None,
    trust_volume: bool = False,
    unavailable: Collection[Path] = (),
    approve: Callable[[DriveList, DriveList], DriveList] = lambda _, planned: planned,
    dry_run: bool = False,
) -> list[CardSpec]:
    """Assign the drives to cards, and save the plan.

    Blank drives are labelled here, but a card formats its drives only when it starts.

    Args:
        named: Devices, files and directories. If empty, use the last run's drives, or else a file in `state`.
        capacity: Bytes to use of each drive, or None to keep the size of a used drive and choose a size for
            a new drive.
        state: The server's state directory.
        width: The maximum number of drives per card. The default is the value of the last run.
        user: The account that root grants access to the drives. This account may own drive files.
        serial_seed: A unique name of this host, from which new cards derive their serials. A host that has
            lost its drives and its state then returns with the same serials, and keeps its slots.
        trust_volume: Accept files with any owner and mode. The saved list remembers this choice.
        unavailable: Further named drives, which are only placeholders.
        approve: Receives the saved and the planned list before anything changes. It returns the planned list
            with the formats that may be discarded, or raises an exception.
        dry_run: Stop after `approve`.

    Raises:
        ServerError: A drive is unusable or contains foreign data.
        OSError: Another user controls a named drive or the list, or a file cannot be written.
    """
    saved = load_drives(state, strict=not named)
    drives = saved.drives
    labels: dict[int, Label] = {}
    trial = resolve_trusted(state) / CARD_FILE
    finder = _NamedDrives(saved.cards, trial, user, trust_volume)
    if named or all(map(is_default_file, drives)):
        drives, labels = asyncio.run(finder.find(named or [trial], capacity))
    elif capacity and any(drive.capacity < capacity for drive in drives):
        is_trusted = trust_volume or any(drive.trusted for drive in drives)
        drives = asyncio.run(_NamedDrives(saved.cards, trial, user, is_trusted).resize(drives, capacity))
    if trust_volume:
        drives = [replace(drive, trusted=not drive.is_device) for drive in drives]
    if capacity:
        drives = [replace(drive, capacity=min(drive.capacity, capacity)) for drive in drives]
    width = width or saved.drives_per_card
    # By default, serials are random, so that they stay unique in any cluster that the server joins later.
    seed = serial_seed or secrets.token_hex()
    files = tuple(Path(os.path.realpath(path), CARD_FILE) for path in unavailable)

    def plan(drives: Sequence[Drive]) -> DriveList:
        cards = plan_cards(drives, labels, saved.cards, width, _serials(seed))
        if len(cards) > MAX_CARD_LIMIT:
            raise ServerError(f"{len(cards)} cards are more than {MAX_CARD_LIMIT}; raise --drives-per-card")
        earlier = departed_paths(saved, drives)
        planned = replace(saved, drives_per_card=width, cards=cards, unavailable=files, earlier=earlier)
        return approve(saved, planned)

    planned = plan(drives)
    if dry_run:
        return planned.cards
    labelled = asyncio.run(finder.label_blank(drives))
    if [drive.direct for drive in labelled] != [drive.direct for drive in drives]:
        planned = plan(labelled)  # A new file did not behave as predicted, which may change the cards.
    by_id = {drive.id: drive for drive in labelled}
    cards = [replace(card, drives=tuple(by_id[drive.id] for drive in card.drives)) for card in planned.cards]
    _log_changes(saved.cards, cards, capacity)
    save_drives(state, replace(planned, cards=cards))
    return cards


def is_empty_card(file: Path) -> bool:
    """Return True if `file` is an idle file of akv that provably holds no block."""
    with suppress(OSError, ServerError):
        contents = asyncio.run(inspection.inspect_drive(file))
        if contents.id is not None and not contents.in_use:  # Only a label proves that the file is akv's.
            return contents.serial is None or not asyncio.run(inspection.count_blocks([file])).values
    return False


def remove_empty_default_file(state: Path, cards: Sequence[CardSpec]) -> None:
    """Remove an empty default file that none of `cards` uses. The caller must lock `state`."""
    trial = resolve_trusted(state) / CARD_FILE
    is_used = any(_identity(drive.path) == _identity(trial) for card in cards for drive in card.drives)
    if not is_used and is_empty_card(trial):
        with suppress(OSError):
            trial.unlink()
            log.info("Removed the empty default file, which the named drives replace", file=str(trial))


def _serials(seed: str) -> Iterator[str]:
    for number in itertools.count():
        digest = hashlib.sha256(f"{seed}/{number}".encode()).hexdigest()
        yield f"AKV{digest[:12].upper()}"


def _log_changes(previous: Sequence[CardSpec], cards: Sequence[CardSpec], capacity: int | None) -> None:
    if capacity and any(card.drive_capacity < capacity for card in cards):
        log.warning("A card keeps its size, because the cards grow only if all drives work and have room")
    listed = [drive for card in cards for drive in card.drives]
    for file in (drive for card in previous for drive in card.drives if not drive.is_device):
        is_unused = all(file.id != drive.id and file.path != drive.path for drive in listed)
        if is_unused and not is_default_file(file):
            fix = "name it as the drive to use it again, or remove it to free its space"
            log.warning("A cache file is no longer used", file=str(file.path), fix=fix)


def refuse_typos(named: Sequence[Path], state: Path) -> None:
    """Raise ServerError if a named drive neither exists nor is in the saved list. Changes nothing."""
    if not named:
        return
    known = [drive.path for drive in load_drives(state).drives]
    for path in named:
        _missing_known_path(path.absolute(), [*known, resolve_trusted(state) / CARD_FILE])


def _missing_known_path(named: Path, known: Collection[Path]) -> Path | None:
    """Return the path in `known` that `named` refers to, if that path is missing. Its drive may be late.

    Raises:
        ServerError: `named` is both missing and unknown, so it is probably mistyped.
    """
    real = Path(os.path.realpath(named))
    for path in (named, real, real / CARD_FILE):
        if path in known and not os.path.exists(path):
            return path
    if not named.exists():
        fix = " with `lsblk`" if named.is_relative_to("/dev") else ", or create or mount the directory"
        raise ServerError(f"{named} does not exist; check the name{fix}")
    return None


def unavailable_drives(named: Sequence[Path]) -> dict[Path, str]:
    """Return the placeholders among the named drives, each with the reason why its drive is unavailable."""
    reasons = {}
    for path in named:
        with suppress(OSError):
            # Only a directory that no other user can write to is a placeholder.
            status = path.lstat()
            if status.st_uid in (0, os.geteuid()) and not status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
                with open_drive(path / UNAVAILABLE_FILE) as descriptor:
                    require_own(path, descriptor, None, private=False)
                    reasons[path] = descriptor_path(descriptor).read_text()
    return reasons


class _NamedDrives:
    """Converts the paths on the command line to `Drive` objects.

    Args:
        previous: The cards of the last run.
        trial: The path of the file that is used when the user specifies no drives.
        user: The server's account, which may own drive files.
        trust_volume: Accept files with any owner and mode, and change neither.
    """

    def __init__(
        self, previous: Sequence[CardSpec], trial: Path, user: pwd.struct_passwd | None, trust_volume: bool
    ) -> None:
        self._previous = previous
        self._by_id = {drive.id: drive for card in previous for drive in card.drives}
        self._by_path = {drive.path: drive for drive in self._by_id.values()}
        self._trial = trial
        self._user = user
        self._trust_volume = trust_volume
        self._blank: dict[int, Contents] = {}  # by the id that the drive will get

    async def find(self, named: Sequence[Path], capacity: int | None) -> tuple[list[Drive], dict[int, Label]]:
        """Return the drives, and their labels by id. Changes nothing."""
        paths = [self._resolve(path.absolute()) for path in named]
        identities = dict(zip(named, map(_identity, paths), strict=True))
        for first, second in itertools.combinations(named, 2):
            if identities[first] == identities[second]:
                raise ServerError(f"{first} and {second} are the same drive; name only one of them")
        results = await asyncio.gather(*map(self._inspect, paths))
        found = {path: contents for path, contents in zip(paths, results, strict=True) if contents}
        for first, second in itertools.combinations(found, 2):
            if found[first].id is not None and found[first].id == found[second].id:
                raise ServerError(f"{first} and {second} have the same label; name only one, or erase one")

        drives = self._late_drives([path for path in paths if path not in found], found)
        listed = {contents.id for contents in found.values()} | {drive.id for drive in drives.values()}
        departed = [drive for drive in self._by_id.values() if drive.id not in listed]
        capacities = self._capacities(found, departed, capacity, may_grow=not drives)
        await asyncio.gather(*(self._check(path, found[path], capacities[path]) for path in found))
        labels = {}
        for path, contents in found.items():
            drives[path] = self._describe(path, contents, capacities[path])
            if contents.serial is not None:
                labels[drives[path].id] = Label(contents.serial, contents.format_number, contents.width)
        return [drives[path] for path in paths], labels

    async def resize(self, drives: Sequence[Drive], capacity: int) -> list[Drive]:
        """Return `drives` at `capacity`, or unchanged if any drive cannot grow. Writes nothing."""
        # A saved name may now belong to another device, so only the label identifies a device.
        current = {contents.id: path for path, contents in (await take_inventory(drives, [])).items()}
        if any(drive.is_device and drive.id not in current for drive in drives):
            return list(drives)
        paths = [current[drive.id] if drive.is_device else drive.path for drive in drives]
        try:
            resized, _ = await self.find(paths, capacity)
        except ServerError as error:  # The drives still work at their present size.
            log.warning("The drives cannot grow", error=str(error))
            return list(drives)
        return [replace(old, capacity=new.capacity) for old, new in zip(drives, resized, strict=True)]

    def _resolve(self, named: Path) -> Path:
        """Return the path to save for a drive: a device's path as given, or a file's real path."""
        if missing := _missing_known_path(named, [*self._by_path, self._trial]):
            return missing
        if named.is_block_device():
            return named
        target = resolve_shared(named)
        if target.is_dir():
            if not os.access(target, os.X_OK):
                raise ServerError(f"cannot enter {target}; run this as root, or name another directory")
            target = resolve_shared(target / CARD_FILE)
        # A directory such as /dev/mapper must not get a card file, because /dev is backed by memory.
        if target.is_relative_to("/dev") and not target.is_relative_to("/dev/shm"):  # noqa: S108
            raise ServerError(f"{named} is not a block device; `lsblk` lists them")
        if target.exists() and not target.is_file():
            raise ServerError(f"{target} is not a block device, a file or a directory")
        return target

    async def _inspect(self, path: Path) -> Contents | None:
        """Return the drive's contents, or None if a drive of the saved list is unavailable.

        A saved drive may appear late during boot, which must not make the command fail.
        """
        try:
            if path in self._by_path:
                require_present(self._by_path[path])
            require_writable(path)
            if not self._trust_volume:
                require_private_volume(path)
            if not os.access(path, os.F_OK):
                return Contents()
            with open_drive(path) as descriptor:
                self._require_own(path, descriptor)
                return await inspection.inspect_drive(path, descriptor=descriptor)
        except (DriveUnavailableError, OSError) as error:
            if path not in self._by_path or isinstance(error, UntrustedPathError):
                raise
            log.warning("A drive is unavailable", error=str(error))
            return None

    def _require_own(self, path: Path, descriptor: int) -> None:
        if self._trust_volume and not stat.S_ISBLK(os.fstat(descriptor).st_mode):
            return
        # A drive file that the user created has the umask's mode, until `_label` restricts the mode.
        require_own(path, descriptor, self._user, private=path.name == CARD_FILE)

    def _late_drives(self, paths: Sequence[Path], found: Mapping[Path, Contents]) -> dict[Path, Drive]:
        """Match each unavailable path to a drive of the saved list.

        If device names have changed, the paths are paired in order with the saved drives that were not found.
        """
        names = {contents.id: path for path, contents in found.items()}
        if not paths or all(names.get(drive.id, drive.path) == drive.path for drive in self._by_id.values()):
            return {path: self._by_path[path] for path in paths}
        unfound = [drive for drive in self._by_id.values() if drive.id not in names]
        if len(unfound) != len(paths):
            raise ServerError(
                f"{paths[0]} is missing and device names have changed; name only drives that work"
            )
        return {path: replace(drive, path=path) for path, drive in zip(paths, unfound, strict=True)}

    def _capacities(
        self, found: Mapping[Path, Contents], departed: Sequence[Drive], wanted: int | None, *, may_grow: bool
    ) -> dict[Path, int]:
        """Return the bytes to use of each drive. Raises ServerError if a drive has too little space."""
        # A new drive gets the capacity of a removed drive, or else of a formatted drive of the same size.
        # Cards group drives of similar capacity, so the new drive can then join the existing card.
        surviving = [card for card in self._previous if not set(card.drives) <= set(departed)]
        vacancies = [drive.capacity for card in surviving for drive in card.drives if drive in departed]
        by_size = {contents.size: contents.capacity for contents in found.values() if contents.capacity}
        spares = _spare_space({path: self._claimed_bytes(contents) for path, contents in found.items()})
        capacities = {}
        for path, space in _usable_space(found, wanted).items():
            contents = found[path]
            # A file that returns at its path keeps its size, which the user may have chosen.
            room = space if path in self._by_path else min(space, spares.get(path, space))
            if contents.id in self._by_id and not (wanted and may_grow):
                capacity = self._by_id[contents.id].capacity
            elif wanted or contents.capacity:
                capacity = wanted or contents.capacity
            elif fitting := [vacancy for vacancy in vacancies if vacancy <= room]:
                capacity = max(fitting)
                vacancies.remove(capacity)
            elif contents.size >= MIN_CAPACITY:
                capacity = by_size.get(contents.size, contents.size)
            else:
                capacity = self._default_capacity(path, space, spares.get(path, space))
            capacities[path] = max(capacity, MIN_CAPACITY)
            is_formatted = contents.capacity > 0
            if (wanted or not is_formatted) and capacities[path] > max(space, contents.capacity):
                raise ServerError(
                    f"{path} has space for {format_bytes(space)}, not for {format_bytes(capacities[path])}; "
                    "free space there, lower --capacity or name another drive"
                )
        return capacities

    def _claimed_bytes(self, contents: Contents) -> int:
        """Return the size that a drive has without a default, or 0 if the drive needs one."""
        if contents.id in self._by_id:
            return self._by_id[contents.id].capacity
        return contents.capacity or (contents.size if contents.size >= MIN_CAPACITY else 0)

    def _default_capacity(self, path: Path, space: int, spare: int) -> int:
        """Return a new file's size, given its part of the free `space` and of the `_spare_space`."""
        preferred = self._preferred_capacity(path, space)
        if spare >= min(preferred, _SMALL_CAPACITY):
            return min(preferred, spare)
        capacity = spare
        if spare < MIN_CAPACITY:
            # `MIN_CAPACITY` is too small for the blocks of most models, so a large file system gives up 1 %.
            total = shutil.disk_usage(nearest_existing(path)).total
            capacity = max(min(preferred, total // 100, _SMALL_CAPACITY), MIN_CAPACITY)
        log.warning(
            f"A new cache file is small, because {_FREE_PERCENT} % of its file system should stay free",
            file=str(path),
            size=format_bytes(capacity),
            fix="set --capacity, or name another drive",
        )
        return capacity

    def _preferred_capacity(self, path: Path, space: int) -> int:
        if path == self._trial:  # The state directory is usually on the system drive.
            return min(space // 4, _MAX_MODEST_CAPACITY)
        # The free space of a network volume is shared with others, and may be far above the user's quota.
        if space > _MAX_PLAUSIBLE_SPACE or not has_fallocate(path):
            return min(space // 2, _MAX_MODEST_CAPACITY)
        return space // 2

    async def _check(self, path: Path, contents: Contents, capacity: int) -> None:
        # A drive of the saved list need not be idle, because the installer runs while the cards are serving.
        if contents.id in self._by_id:
            owned = self._by_id[contents.id].capacity
        else:
            inspection.require_idle(path, contents)
            owned = contents.capacity
        if contents.size:
            await inspection.require_no_foreign_data(path, scan=capacity > owned)

    async def label_blank(self, drives: Sequence[Drive]) -> list[Drive]:
        """Create and label the blank drives among the results of `find`, and return all drives."""
        return [await self._label(drive) if drive.id in self._blank else drive for drive in drives]

    async def _label(self, drive: Drive) -> Drive:
        path = drive.path
        with open_drive(path, create=not self._blank[drive.id].size) as descriptor:
            self._require_own(path, descriptor)
            if not self._trust_volume:
                make_private(path, descriptor)
            await inspection.label_drive(path, descriptor=descriptor, drive_id=drive.id)
        contents = await inspection.inspect_drive(path)
        return replace(drive, direct=contents.direct, disk=contents.disk)

    def _describe(self, path: Path, contents: Contents, capacity: int) -> Drive:
        direct = contents.direct if contents.size else has_direct_io(path)
        drive = Drive(path, contents.id or inspection.new_drive_id(), capacity, direct, disk=contents.disk)
        if contents.id is None:
            self._blank[drive.id] = contents
        if path.is_block_device():
            hardware_id = _attribute(path, "wwid", "device/wwid", "serial", "loop/backing_file")
            return replace(drive, is_device=True, hardware_id=hardware_id)
        mount = next(filter(os.path.ismount, path.parents))
        return drive if path == self._trial else replace(drive, mount=mount)


def _usable_space(found: Mapping[Path, Contents], wanted: int | None) -> dict[Path, int]:
    """Return the bytes available to each drive. New and growing files share the free space equally."""
    file_systems = {path: nearest_existing(path).stat().st_dev for path in found}
    sharers = Counter(file_systems[path] for path in found if found[path].capacity < (wanted or 1))
    spaces = {path: contents.size for path, contents in found.items()}
    for path in itertools.filterfalse(Path.is_block_device, found):
        allocated = path.stat().st_blocks * 512 if found[path].size else 0
        share = _free_space(path) // max(sharers[file_systems[path]], 1)
        spaces[path] = allocated + share
    return spaces


def _spare_space(claims: Mapping[Path, int]) -> dict[Path, int]:
    """Return the bytes that each new file may take, so that `_FREE_PERCENT` of its file system stay free.

    `claims` has the size of each drive, which is 0 for a new file. The result may be negative.
    """
    by_file_system: dict[int, list[Path]] = defaultdict(list)
    for path in itertools.filterfalse(Path.is_block_device, claims):
        by_file_system[nearest_existing(path).stat().st_dev].append(path)
    spares: dict[Path, int] = {}
    for files in by_file_system.values():
        new = [path for path in files if not claims[path]]
        if not new:
            continue
        # A file that is sparse, or whose card has not started yet, will take more than it has now.
        promised = sum(max(claims[path] - path.stat().st_blocks * 512, 0) for path in files if claims[path])
        kept_free = shutil.disk_usage(nearest_existing(new[0])).total * _FREE_PERCENT // 100
        spare = _free_space(new[0]) - promised - kept_free - _OVERHEAD_BYTES
        spares |= dict.fromkeys(new, spare // len(new))
    return spares


def _free_space(path: Path) -> int:
    usage = shutil.disk_usage(nearest_existing(path))
    # Some network volumes always report 0. If such a volume is really full, the first write says so.
    is_unknown = usage.total == 0 or (usage.free == 0 and not has_fallocate(path))
    return _UNKNOWN_SPACE if is_unknown else usage.free


def _identity(path: Path) -> object:
    with suppress(OSError):
        status = path.stat()
        return status.st_rdev if path.is_block_device() else (status.st_dev, status.st_ino)
    return path


def require_writable(path: Path) -> None:
    target = nearest_existing(path)
    if path.is_block_device() and _attribute(path, "ro") == "1":
        raise DriveUnavailableError(
            f"{path} is read-only; run `blockdev --setrw {path}`, or name another drive"
        )
    if failure := read_only_failure(target):
        raise DriveUnavailableError(failure)
    if os.access(target, os.R_OK | os.W_OK):
        return
    if target.name == CARD_FILE and (owner := target.lstat().st_uid) != os.geteuid():
        raise ServerError(
            f"{target} is the cache of the user {user_name(owner)}; run this as that user, or name a "
            "directory of your own"
        )
    raise ServerError(f"{target} is not writable; run this as root, or name a directory that you own")


def _attribute(device: Path, *names: str) -> str | None:
    """Return the value of the first sysfs attribute in `names` that the device has."""
    for name in names:
        with suppress(OSError):
            text = (BLOCK_DEVICES / device.resolve().name / name).read_text(errors="replace")
            return " ".join(text.split())
    return None
