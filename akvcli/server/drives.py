"""The remembered cards and their drives, and the search for those drives by their labels."""

from __future__ import annotations

import asyncio
import fcntl
import os
import pwd
import shutil
import signal
import stat
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from akvcli.local.process import find_program
from akvcli.server import contents
from akvcli.server.contents import Label, is_whole, members_of
from akvcli.server.errors import DriveUnavailableError, ServerError
from controlplane.base.trusted_paths import UntrustedPathError, require_trusted, resolve_trusted

# A card's file in a directory that was named as a drive.
CARD_FILE = "akv.card"
_BLOCK_DEVICES = Path("/sys/class/block")
_HARDWARE_IDS = ("wwid", "device/wwid", "serial", "loop/backing_file")


@dataclass(frozen=True, slots=True)
class Drive:
    """A device or file as the operator named it. It may since have moved away from `path`.

    Attributes:
        mount: The mount point that a file was on. Without one, the file is never created again unasked.
        hardware_id: Tells which device is missing once the kernel's names have changed.
    """

    path: Path
    is_device: bool
    mount: Path | None = None
    hardware_id: str | None = None

    @classmethod
    def at(cls, path: Path) -> Drive:
        if path.is_block_device():
            return cls(path, is_device=True, hardware_id=None if path.is_symlink() else _hardware_id(path))
        return cls(path, is_device=False, mount=next(filter(os.path.ismount, path.parents)))

    @property
    def name(self) -> str:
        """The name in messages while the drive is absent, when `path` may belong to another."""
        return f"{self.path} ({self.hardware_id})" if self.hardware_id else str(self.path)

    def require_mounted(self) -> None:
        if self.mount is not None and not os.path.ismount(self.mount):
            raise DriveUnavailableError(f"{self.path}: the drive is missing; mount it at {self.mount}")


@dataclass(frozen=True, slots=True)
class CardSpec:
    """A card as the server remembers it.

    Attributes:
        number: Gives the card its id and its port.
        drive_capacity: Bytes that it uses of each drive.
        drives: Includes those that it has dropped, until the operator names the drives again.
        since: Its `Label.format_number` when they were named. A drive with a lower one was taken out of the
            card, and is no longer akv's to use.
    """

    serial: str
    number: int
    drive_capacity: int
    direct: bool
    drives: tuple[Drive, ...]
    since: int = field(compare=False)

    @property
    def id(self) -> str:
        return f"xdp{self.number}"

    @property
    def nqn(self) -> str:
        return f"nqn.2026-01.example.akv:{self.serial.lower()}"

    @property
    def capacity(self) -> int:
        return self.drive_capacity * len(self.drives)

    @property
    def paths(self) -> list[Path]:
        return [drive.path for drive in self.drives]

    def command(self, paths: Iterable[Path]) -> list[str]:
        """Return the command that serves this card from `paths`. It still needs --listen."""
        command = [find_program("akv-softcard"), "serve", *(f"--file={path}" for path in paths)]
        command += [f"--id={self.id}", f"--serial={self.serial}", f"--nqn={self.nqn}"]
        command.append(f"--capacity={self.drive_capacity}")
        return [*command, "--direct"] if self.direct else command


@dataclass(frozen=True, slots=True)
class Location:
    """The current paths of a card's drives.

    Attributes:
        members: The drives of the card's newest format.
        dropped: Drives of an earlier format.
        blank: Drives that have lost their contents, and that may be formatted unasked.
        absent: The other drives, each with the reason.
    """

    members: Mapping[Path, Label]
    dropped: Mapping[Path, Label]
    blank: Sequence[Path]
    absent: Mapping[Drive, str]

    @property
    def needed(self) -> list[Path]:
        """The drives that the card would serve from."""
        return [*self.members, *self.blank]

    @property
    def present(self) -> list[Path]:
        """The drives that the card is given."""
        return [*self.members, *self.dropped, *self.blank]


async def locate(card: CardSpec, elsewhere: Sequence[Path] = (), held: Collection[Path] = ()) -> Location:
    """Find a card's drives. A hung drive counts as absent, and delays only the first search that meets it.

    Args:
        card: Blank drives are looked for only if it lacks a drive, because only then would it take them.
        elsewhere: The paths of other cards, with which its drives may have changed places.
        held: The drives that its running process has.

    Raises:
        UntrustedPathError: Another user controls the way to a drive. Dropping it would empty the card.
    """
    for path in card.paths:
        resolve_trusted(path)
    labels, problems = await _read_own(card, [*held, *card.paths], held)
    if len(labels) < len(card.drives) or not is_whole(members_of(labels).values()):
        devices = block_devices() if any(drive.is_device for drive in card.drives) else []
        labels, problems = await _read_own(card, [*held, *card.paths, *elsewhere, *devices], held)
    members = members_of(labels)
    lacking, unnamed = _match(card.drives, list(labels), members)
    dropped = {path: label for path, label in labels.items() if path not in members and path not in unnamed}

    async def reason_absent(drive: Drive) -> str | None:
        if drive.path in problems:
            return problems[drive.path]
        if is_whole(members.values()):
            return f"{drive.path}: the drive is missing, hangs or was replaced"
        try:
            await require_refillable(drive, card.drive_capacity)
        except (ServerError, OSError) as error:
            return str(error)
        return None

    reasons = dict(zip(lacking, await asyncio.gather(*map(reason_absent, lacking)), strict=True))
    blank = [drive.path for drive, reason in reasons.items() if reason is None]
    absent = {drive: reason for drive, reason in reasons.items() if reason is not None}
    return Location(members, dropped, blank, absent)


async def require_refillable(drive: Drive, capacity: int) -> None:
    """Raise ServerError unless a drive is blank, has `capacity` bytes, and is surely the one named."""
    path = drive.path
    drive.require_mounted()
    in_named_directory = drive.mount is not None and path.name == CARD_FILE and path.parent.is_dir()
    is_new_file = in_named_directory and not os.path.lexists(path)  # noqa: ASYNC240
    if not is_new_file and await contents.read_label(path) is not None:
        raise ServerError(f"{path}: the drive is missing, and another has its name")
    if drive.is_device and not path.is_symlink():
        raise ServerError(
            f"{path}: the drive is missing or was erased, and a kernel name is never formatted unasked; name "
            "the drives again. Those named by /dev/disk/by-path or by-id are formatted when they turn blank"
        )
    if not is_new_file:
        await contents.require_blank(path)
    if room_at(path) < capacity:
        raise ServerError(f"{path}: the drive is now too small for its card; name the drives again")


def room_at(path: Path, sharers: int = 1) -> int:
    """Return the bytes that a drive can hold. A file is one of `sharers` that divide the free space."""
    if path.is_block_device():
        return contents.size_of(path)
    allocated = path.stat().st_blocks * 512 if path.exists() else 0
    return allocated + shutil.disk_usage(path.parent).free // sharers


def take_file(path: Path, user: pwd.struct_passwd | None, *, create: bool) -> Path:
    """Make a drive's file this process's own, and close it to other users. A device stays as it is.

    Args:
        path: The drive.
        user: The account that may have had the file before.
        create: Create the file if it is missing.

    Returns:
        The path without links.

    Raises:
        ServerError: Somebody opened the file while they could.
        OSError: Another user controls it, or it cannot be opened.
    """
    target = require_trusted(path, service=user)
    if target.is_block_device():
        return target
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | (os.O_CREAT if create else 0)
    descriptor = os.open(target, flags, 0o600)
    try:
        require_trusted(path, service=user)
        status = os.fstat(descriptor)
        if not os.path.samestat(status, target.lstat()):
            raise ServerError(f"{path} was replaced while it was opened")
        if os.geteuid() not in (0, status.st_uid):  # Root made it for this user, and chose its mode.
            return target
        if status.st_uid != os.geteuid():
            os.fchown(descriptor, 0, 0)
        os.fchmod(descriptor, 0o600)
        if status.st_mode & (stat.S_IRWXG | stat.S_IRWXO) and _is_open_elsewhere(descriptor):
            # So that the next attempt checks again. The former owner may have set the setuid bit.
            os.fchmod(descriptor, 0o640)
            raise ServerError(
                f"{path} can be read by other users, and a process has it open; stop that process (see "
                f"`fuser -v {path}`), or name a new file"
            )
    finally:
        os.close(descriptor)
    return target


def _is_open_elsewhere(descriptor: int) -> bool:
    """The kernel grants a write lease only to a file's sole opener. False if leases are not supported."""
    try:
        # The default signal for a broken lease would end this process.
        fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    return False


def block_devices() -> list[Path]:
    devices = (Path("/dev", entry.name) for entry in _BLOCK_DEVICES.glob("*"))
    return sorted(device for device in devices if os.access(device, os.R_OK))


async def read_labels(paths: Iterable[Path]) -> dict[Path, Label]:
    """Return the labels that can be read. A drive with several names appears under the first."""
    names: dict[str, Path] = {}
    for path in paths:
        names.setdefault(os.path.realpath(path), path)  # noqa: ASYNC240

    async def read(path: Path) -> Label | None:
        with suppress(DriveUnavailableError, UntrustedPathError):
            return await contents.read_label(path)
        return None

    labels = await asyncio.gather(*map(read, names.values()))
    return {path: label for path, label in zip(names.values(), labels, strict=True) if label is not None}


async def _read_own(
    card: CardSpec, paths: Sequence[Path], held: Collection[Path]
) -> tuple[dict[Path, Label], dict[Path, str]]:
    """Return the usable drives that carry a card's label, and why the others that do are unusable."""
    labels: dict[Path, Label] = {}
    problems = {}
    for path, label in (await read_labels(paths)).items():
        if label.serial != card.serial or label.format_number < card.since or label in labels.values():
            continue
        try:
            if path not in held:
                # The members of an array or a multipath device can show the label too.
                contents.require_idle(path)
                await contents.require_no_signature(path)
        except (ServerError, OSError) as error:
            problems[path] = str(error)
        else:
            labels[path] = label
    return labels, problems


def _match(
    drives: Sequence[Drive], found: Sequence[Path], members: Collection[Path]
) -> tuple[list[Drive], list[Path]]:
    """Pair remembered drives with found ones, by the best evidence first. Returns what is left of both."""
    evidence: list[Callable[[Drive, Path], bool]] = [
        lambda drive, path: drive.hardware_id is not None and drive.hardware_id == _hardware_id(path),
        lambda drive, path: drive.path == path,
        lambda _, path: path in members,
    ]
    lacking = list(drives)
    unnamed = list(found)
    for is_same in evidence:
        for path in list(unnamed):
            if drive := next((drive for drive in lacking if is_same(drive, path)), None):
                lacking.remove(drive)
                unnamed.remove(path)
    return lacking, unnamed


def _hardware_id(device: Path) -> str | None:
    for name in _HARDWARE_IDS:
        with suppress(OSError):
            text = (_BLOCK_DEVICES / device.resolve().name / name).read_text(errors="replace")
            return " ".join(text.split()) or None
    return None
