"""Finds and opens the drives of one card. A running server needs root privileges only for this work."""

from __future__ import annotations

import asyncio
import os
import pwd
import stat
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from enum import IntEnum, auto
from pathlib import Path

from controlplane.base.trusted_paths import UntrustedPathError
from controlplane.server.drives.files import (
    descriptor_path,
    make_private,
    open_drive,
    require_own,
    require_private_volume,
)
from controlplane.server.drives.inspection import (
    SILENCE_SECONDS,
    Contents,
    inspect_drive,
    require_file_system_writes,
    require_idle,
    require_no_foreign_data,
)
from controlplane.server.drives.plan import CARD_FILE, CardSpec, Drive
from controlplane.server.errors import DriveUnavailableError, ServerError
from controlplane.server.volumes import nearest_existing

BLOCK_DEVICES = Path("/sys/class/block")
# The directory in which akv creates its own device node for each drive. Only root can enter the directory, so
# the --user account can reach such a node only through a file descriptor that root has passed.
NODES = Path("/dev/akv")


class Request(IntEnum):
    OPEN = auto()  # Find and open the drives.
    CHECK = auto()  # Raise DrivesChangedError if an open drive was removed.
    FIND_RENAMED = auto()  # Raise DrivesChangedError if an open drive has a new name.
    FIND_ALL = auto()  # Like FIND_RENAMED, but also raise the error if an absent drive has appeared.
    CLOSE = auto()  # Close the drives, and revoke the access of the --user account.


class DrivesChangedError(ServerError):
    """The card's drives have changed, so the card must restart with new file descriptors."""


@dataclass(frozen=True, slots=True)
class OpenDrives:
    """The response to `Request.OPEN`. All other requests return an empty instance.

    Attributes:
        ids: The id of each drive that was found, by its current path.
        descriptors: An O_PATH descriptor for each entry of `ids`. The receiver must close the descriptors.
        absent: The reason why each remaining drive is unavailable, by the drive's name in the saved list.
    """

    ids: dict[str, int] = field(default_factory=dict)
    descriptors: list[int] = field(default_factory=list)
    absent: dict[str, str] = field(default_factory=dict)

    def close(self) -> None:
        for descriptor in self.descriptors:
            os.close(descriptor)


# Executes a request on one card's drives. Calls must not overlap. A call may raise ServerError or OSError.
DriveAccess = Callable[[Request], Awaitable[OpenDrives]]


class LocalDrives:
    """A `DriveAccess` that uses this process's privileges.

    Args:
        spec: The card.
        cards: All cards of the server. Their paths are searched too, because drives may have swapped paths.
        user: The account that the card runs as, or None for the current user. Passing an account
            requires root.
    """

    def __init__(
        self, spec: CardSpec, cards: Sequence[CardSpec], user: pwd.struct_passwd | None = None
    ) -> None:
        self._drives = spec.drives
        self._listed_paths = [drive.path for card in cards for drive in card.drives]
        self._user = user
        self._inodes: dict[Path, tuple[int, int]] = {}  # by the real path of each open drive
        self._descriptors: dict[Drive, int] = {}

    async def __call__(self, request: Request) -> OpenDrives:
        match request:
            case Request.OPEN:
                return await self._open()
            case Request.CHECK:
                for path, inode in self._inodes.items():
                    if await asyncio.to_thread(_inode, path) != inode:
                        raise DrivesChangedError(f"{path} was removed")
            case Request.FIND_RENAMED | Request.FIND_ALL:
                wanted = self._drives if request == Request.FIND_ALL else list(self._descriptors)
                for found in await self._find(wanted):
                    if isinstance(found, Path) and found.resolve() not in self._inodes:
                        raise DrivesChangedError(f"{found} has appeared")
            case Request.CLOSE:
                await self._revoke()
        return OpenDrives()

    async def _find(self, drives: Sequence[Drive]) -> list[Path | str]:
        """Return the current path of each drive, or the reason why the drive is unavailable."""
        ids = await _read_ids([drive.path for drive in drives])
        if any(drive.id not in ids.values() for drive in drives):
            devices = os.listdir(BLOCK_DEVICES) if any(drive.is_device for drive in drives) else []
            ids |= await _read_ids([*self._listed_paths, *(Path("/dev", name) for name in devices)])
        # If several paths lead to one drive, prefer the path from the drive list to the kernel's name.
        paths = {drive_id: path for path, drive_id in reversed(ids.items())}
        return await asyncio.gather(*(_try_path(drive, paths.get(drive.id, drive.path)) for drive in drives))

    async def _open(self) -> OpenDrives:
        await self._revoke()
        ids = {}
        absent = {}
        results = await self._find(self._drives)
        for drive, found in zip(self._drives, results, strict=True):
            if isinstance(found, Path):
                await self._grant(drive, found)
                ids[str(found)] = drive.id
            elif drive.hardware_id or drive.path in results:
                absent[f"{drive.path} ({drive.hardware_id or 'former name'})"] = found
            else:
                absent[str(drive.path)] = found
        return OpenDrives(ids, [os.dup(descriptor) for descriptor in self._descriptors.values()], absent)

    async def _grant(self, drive: Drive, path: Path) -> None:
        """Open the drive at `path`, verify its identity, and grant access to the --user account, if any."""
        with open_drive(path, create=not drive.is_device) as descriptor:
            if not drive.trusted:
                require_private_volume(path)
                require_own(path, descriptor, self._user, private=True)
            contents = await inspect_drive(path, descriptor=descriptor)
            is_blank = contents.id is None and contents.data_at is None and _is_stable_name(path, drive)
            status = os.fstat(descriptor)
            target = descriptor_path(descriptor).readlink()
            if not (contents.id == drive.id or is_blank) or _inode(target) != (status.st_dev, status.st_ino):
                raise ServerError(f"{path} was replaced while its card was starting")
            if not drive.trusted:
                make_private(path, descriptor)
            self._inodes[target] = (status.st_dev, status.st_ino)
            self._descriptors[drive] = _open_grantable(descriptor) if self._user else os.dup(descriptor)
        if self._user:
            with suppress(OSError) if drive.trusted else nullcontext():  # The volume may fix the owner.
                os.chown(descriptor_path(self._descriptors[drive]), self._user.pw_uid, self._user.pw_gid)

    async def _revoke(self) -> None:
        """Close the drives, and revoke the access of the --user account.

        The account must not keep a device node, because the kernel may later reuse the node's device number
        for a device that contains unrelated data.
        """
        loop = asyncio.get_running_loop()
        calls = [loop.run_in_executor(None, self._close, opened) for opened in self._descriptors.values()]
        self._descriptors.clear()
        self._inodes.clear()
        if calls:  # The wait needs a timeout, because `_close` blocks on a frozen file system.
            await asyncio.wait(calls, timeout=SILENCE_SECONDS)

    def _close(self, descriptor: int) -> None:
        if self._user:
            with suppress(OSError):  # The drive that stores the file may have failed.
                _give_to_root(descriptor_path(descriptor))
        os.close(descriptor)


async def _read_ids(paths: Sequence[Path]) -> dict[Path, int | None]:
    """Return the id in the label of each idle drive, or None for a drive without a label.

    Drives in use are skipped, because a member of a RAID array can expose the label of the whole array.
    """
    reports = await asyncio.gather(*map(inspect_drive, paths), return_exceptions=True)
    pairs = zip(paths, reports, strict=True)
    return {path: report.id for path, report in pairs if isinstance(report, Contents) and not report.in_use}


async def _try_path(drive: Drive, path: Path) -> Path | str:
    """Return `path` if it leads to the drive or a blank replacement, or else the reason why it does not."""
    try:
        may_format = _is_stable_name(path, drive)
        if path == drive.path:
            require_present(drive)
        if not os.access(path, os.F_OK):
            if not may_format:
                return "the drive is missing"
            await require_file_system_writes(nearest_existing(path))
            return path
        contents = await inspect_drive(path)
        if contents.id != drive.id and not (contents.id is None and may_format):
            return "the drive is missing, erased or overwritten; check the path, and name the drives again"
        require_idle(path, contents)
        await require_no_foreign_data(path, scan=contents.id is None)
        if not drive.is_device:
            await require_file_system_writes(path)
    except UntrustedPathError:
        raise  # Reporting the drive as absent would make the card drop the drive and start empty.
    except (ServerError, OSError) as error:
        return str(error).removeprefix(f"{path}: ")
    return path


def _is_stable_name(path: Path, drive: Drive) -> bool:
    """Return True if `path` identifies the drive reliably enough to format a blank replacement there.

    A symlink to a device is stable, and so is the card file in a directory that the user specified. A kernel
    device name is not stable, because it may refer to another device after a reboot.
    """
    if path != drive.path:
        return False
    if drive.is_device:
        return path.is_symlink()
    return drive.mount is not None and path.name == CARD_FILE


def require_present(drive: Drive) -> None:
    """Raise DriveUnavailableError if a listed drive is missing, and akv must not create it again.

    akv recreates a directory that the user specified if its file system is mounted, because a cloud machine
    gets an empty file system after each stop.
    """
    if os.path.exists(drive.path):
        return
    if drive.mount is not None and not os.path.ismount(drive.mount):
        raise DriveUnavailableError(
            f"{drive.path}: the drive is missing or has failed; mount it at {drive.mount}"
        )
    has_directory = drive.path.name == CARD_FILE or os.path.isdir(drive.path.parent)
    if drive.is_device or not has_directory:
        raise DriveUnavailableError(f"{drive.path}: the drive is missing")
    directory = nearest_existing(drive.path)
    if not (directory.is_dir() and os.access(directory, os.W_OK)):
        raise DriveUnavailableError(f"{drive.path}: the drive is missing, and {directory} is not writable")


def _open_grantable(descriptor: int) -> int:
    """Return a new descriptor of the drive, for an inode that can safely be chowned to the --user account.

    For a block device, the inode is akv's own device node in `NODES`. For a file, it is the file itself.
    """
    status = os.fstat(descriptor)
    if stat.S_ISBLK(status.st_mode):
        # Do not use the node in /dev, because udev would reset its owner. Adding the account to the group
        # `disk` instead would give access to every drive.
        return os.open(_lasting_node(status.st_rdev), os.O_PATH)
    return os.dup(descriptor)


def _lasting_node(device: int) -> Path:
    """Return akv's own node in `NODES` for a device number, and create the node if it is missing.

    The node is kept until the next boot. The locks that protect a gateway's local reads belong to the inode,
    so a restarted card must open the same inode to see these locks.
    """
    NODES.mkdir(0o700, exist_ok=True)
    NODES.chmod(0o700)
    node = NODES / f"{os.major(device)}:{os.minor(device)}"
    with suppress(FileExistsError):
        os.mknod(node, stat.S_IFBLK, device)
    _give_to_root(node)
    return node


def _give_to_root(path: Path) -> None:
    os.chown(path, 0, 0)
    path.chmod(0o600)


def _inode(path: Path) -> tuple[int, int] | None:
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_dev, status.st_ino
