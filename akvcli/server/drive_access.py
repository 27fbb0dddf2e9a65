"""Finds and opens the drives of one card, which is all that a server needs root for."""

from __future__ import annotations

import asyncio
import os
import pwd
import stat
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from akvcli.server.contents import read_label
from akvcli.server.drives import CardSpec, Location, locate, take_file
from akvcli.server.errors import ServerError

# Only root can enter it, so a node is reached only through a descriptor.
NODES = Path("/dev/akv")


class DriveAccess(Protocol):
    """Access to one card's drives. Calls must not overlap, and raise ServerError or OSError."""

    async def locate(self) -> Location:
        """Search for the drives."""

    async def open(self) -> dict[Path, int]:
        """Prepare the drives of the latest search for the card, and create the files that are missing.

        Returns:
            An O_PATH descriptor for each drive, which the caller must close. The card opens the drive through
            it. Empty if the card can use the paths themselves.
        """

    async def removed(self) -> list[Path]:
        """Return the open drives whose file or device node has gone since the last call, and revoke them."""

    async def appeared(self) -> Path | None:
        """Return a drive that the card needs and that is not among the open ones, if there is any."""

    def close(self) -> None:
        """Revoke all drives, once the card has ended."""


class LocalDrives:
    """A `DriveAccess` that uses this process's privileges.

    Args:
        spec: The card.
        drive_paths: The remembered paths of all cards.
        user: The card's account, if it differs from this process's, which must then be root.
    """

    def __init__(
        self, spec: CardSpec, drive_paths: Sequence[Path] = (), user: pwd.struct_passwd | None = None
    ) -> None:
        self._spec = spec
        self._drive_paths = drive_paths
        self._user = user
        self._location = Location({}, {}, [], {})
        # The real path of each open drive, and its inode.
        self._inodes: dict[Path, tuple[Path, tuple[int, int] | None]] = {}
        # An O_PATH descriptor of each file or node that the user has.
        self._lent: dict[Path, int] = {}

    async def locate(self) -> Location:
        self._location = await locate(self._spec, self._drive_paths)
        return self._location

    async def open(self) -> dict[Path, int]:
        self.close()
        labels = {**self._location.members, **self._location.dropped}
        for path in self._location.present:
            target = take_file(path, self._user, create=path in self._location.blank)
            self._inodes[path] = (target, _inode(target))
            if self._user is None:
                continue
            descriptor = os.open(target, os.O_PATH | os.O_NOFOLLOW)
            try:
                if await read_label(path) != labels.get(path) or not _is_at(descriptor, path):
                    raise ServerError(f"{path} was replaced while its card was starting")
                self._lent[path] = _open_lendable(path, descriptor)
            finally:
                os.close(descriptor)
            os.chown(f"/proc/self/fd/{self._lent[path]}", self._user.pw_uid, self._user.pw_gid)
        return {path: os.dup(descriptor) for path, descriptor in self._lent.items()}

    async def removed(self) -> list[Path]:
        removed = [
            path
            for path, (target, inode) in list(self._inodes.items())
            if await asyncio.to_thread(_inode, target) != inode
        ]
        for path in removed:
            self._revoke(path)
        return removed

    async def appeared(self) -> Path | None:
        held = self._location.present
        location = await locate(self._spec, self._drive_paths, held=held)
        return next((path for path in location.needed if path not in held), None)

    def close(self) -> None:
        for path in list(self._inodes):
            self._revoke(path)

    def _revoke(self, path: Path) -> None:
        del self._inodes[path]
        descriptor = self._lent.pop(path, None)
        if descriptor is None:
            return
        # The next device to get a node's number may hold other data.
        with suppress(OSError):  # A file's drive may have failed.
            _give_to_root(Path(f"/proc/self/fd/{descriptor}"))
        os.close(descriptor)


def _open_lendable(path: Path, descriptor: int) -> int:
    """Return a new descriptor of the inode that the card's user gets for a drive."""
    status = os.fstat(descriptor)
    if stat.S_ISBLK(status.st_mode):
        # udev would reset the owner of the original node, and the group `disk` opens every drive.
        return os.open(_lasting_node(status.st_rdev), os.O_PATH)
    # In a sticky directory, the file's owner could have put a link to another file in its place.
    if not stat.S_ISREG(status.st_mode) or status.st_nlink != 1:
        raise ServerError(f"{path} has other names; remove its hard links")
    return os.dup(descriptor)


def _lasting_node(device: int) -> Path:
    """Return a node of the device that stays until the next boot, whichever card uses it.

    The locks that protect a gateway's reads belong to the inode, and a restarted card must find them.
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


def _is_at(descriptor: int, path: Path) -> bool:
    return os.path.samestat(os.fstat(descriptor), path.stat())


def _inode(path: Path) -> tuple[int, int] | None:
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_dev, status.st_ino
