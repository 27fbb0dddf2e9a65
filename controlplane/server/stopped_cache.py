"""Finds the files of a cache whose server has stopped, and removes them.

A removal keeps the server's record of clears. The cleared blocks may still be on a device, on an unmounted
volume, in a copy of the file or on a peer, and would become visible again without that record.
"""

from __future__ import annotations

import asyncio
import os
import stat
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from controlplane.base.backoff import Deadline
from controlplane.base.files import MARKER, try_lock
from controlplane.base.trusted_paths import require_trusted, resolve_trusted
from controlplane.gateway.saved_plan import PLAN_FILE
from controlplane.gateway.server_paths import (
    DIRECTORY_VARIABLE,
    EARLIER_DIRECTORY,
    HOST_DIRECTORY_PREFIX,
    ServerPaths,
    default_paths,
    user_cache,
)
from controlplane.server.account import CARD_RECORDS, RESERVE_FILE, RUNTIME_FILES, state_errors
from controlplane.server.automatic.client import mark_stopping
from controlplane.server.automatic.protocol import STOP_SECONDS, has_engines
from controlplane.server.drives.inspection import Contents
from controlplane.server.drives.inventory import take_inventory
from controlplane.server.drives.losses import Inventory
from controlplane.server.drives.plan import CARD_FILE, Drive
from controlplane.server.drives.saved import DRIVES_FILE, is_default_file, load_drives, save_drives
from controlplane.server.earlier_directory import earlier_paths
from controlplane.server.errors import ServerError
from controlplane.server.host_directory import refuse_other_host
from controlplane.server.later_files import later_state_files
from controlplane.server.spare import remove_moved_parts
from controlplane.server.volumes import is_in_memory
from dataplane.namespaces import COMPLETE_FILE, NAMES_FILE
from dataplane.saved_generations import GenerationsFile

# The files in `ServerPaths.work` that describe the cards, or the engines that have used them.
_WORK_FILES = ("baseline.json", "engines.json", COMPLETE_FILE, NAMES_FILE, PLAN_FILE, "wear.json")
_POLL_SECONDS = 0.1


class ServerRunningError(ServerError):
    """Another process holds the lock of the server's directory."""


@dataclass(frozen=True, slots=True)
class StoredDrive:
    """A file or a block device that holds blocks of a cache, or may hold them.

    Attributes:
        bytes: The space that the drive takes, or None if the drive is missing.
        is_current: The last run used the drive.
        obstacle: A clause that says why akv does not delete the drive, or None if akv may delete it.
        is_in_use: Another server has the drive open.
    """

    path: Path
    bytes: int | None
    is_current: bool
    is_device: bool
    in_memory: bool = False
    obstacle: str | None = None
    is_in_use: bool = False


def default_directories() -> list[ServerPaths]:
    """Return this host's default directory, and then the user's other ones that have a list of drives.

    The others belong to other host names, or to an earlier release.
    """
    own = default_paths()
    if not os.path.exists(own.state):
        own = earlier_paths(own) or own  # The next start would move that directory.
    patterns = (f"{HOST_DIRECTORY_PREFIX}*/{DRIVES_FILE}", f"{EARLIER_DIRECTORY}/{DRIVES_FILE}")
    lists = sorted(file for pattern in patterns for file in user_cache().glob(pattern))
    return [own, *(ServerPaths.inside(file.parent) for file in lists if file.parent != own.state)]


def is_server_directory(paths: ServerPaths) -> bool:
    """Return True if a server has run in the directory, or has prepared it."""
    return any(map(os.path.exists, (paths.server_lock, paths.state / DRIVES_FILE, paths.work / MARKER)))


def no_cache_text(paths: ServerPaths) -> str:
    """Explain a `--dir` for which `is_server_directory` is False."""
    if not os.path.lexists(paths.state):
        problem = "does not exist"
    elif paths.state.is_dir() and not os.access(paths.state, os.X_OK):
        problem = "is not readable by this user"
    elif paths.state.name == CARD_FILE or os.path.lexists(paths.state / CARD_FILE):
        problem = "is a drive of a cache, and not the directory of its server"
    else:
        problem = "holds no cache"
    return (
        f"{paths.state} {problem}; pass the --dir or {DIRECTORY_VARIABLE} of `akv serve` or `akv run`, or "
        "none if that command has none"
    )


def find_drives(paths: ServerPaths) -> list[StoredDrive]:
    """Return the drives of the last run, and the earlier ones that still have a card's label.

    Raises:
        ServerError: The directory cannot be read.
    """
    saved = load_drives(paths.state)
    with state_errors():
        unused = [resolve_trusted(paths.state) / CARD_FILE, *saved.earlier]
    found = asyncio.run(take_inventory(saved.drives, unused))
    drives = {}
    for drive in saved.drives:
        path = _current_path(drive, found)
        contents = found.get(path)
        if is_default_file(drive):  # The user may have deleted it, or replaced it with another server's file.
            is_ours = os.path.lexists(path) if contents is None else contents.id is not None
        else:
            is_ours = contents is None or contents.id == drive.id
        if is_ours:
            drives[path] = _describe(path, contents, is_current=True, is_device=drive.is_device)
    for path in unused:
        contents = found.get(path)
        if path not in drives and contents is not None and contents.id is not None:
            drives[path] = _describe(path, contents, is_current=False, is_device=path.is_block_device())
    return list(drives.values())


def _current_path(drive: Drive, found: Inventory) -> Path:
    """Return the drive's path, which for a device may have changed at a reboot."""
    matches = [path for path, contents in found.items() if contents.id == drive.id]
    is_renamed = drive.is_device and matches and drive.path not in matches
    return matches[0] if is_renamed else drive.path


def _describe(path: Path, contents: Contents | None, *, is_current: bool, is_device: bool) -> StoredDrive:
    try:
        status = path.stat()
    except OSError as error:
        obstacle = f"{error.strerror}; if its drive returns, it still has its blocks"
        return StoredDrive(path, None, is_current, is_device, obstacle=obstacle)
    size: int | None = status.st_blocks * 512
    if is_device:
        size = contents.size if contents else None
    return StoredDrive(
        path,
        size,
        is_current,
        is_device,
        in_memory=is_in_memory(path),
        obstacle=_obstacle(path, contents, is_device=is_device),
        is_in_use=contents is not None and contents.in_use,
    )


def _obstacle(path: Path, contents: Contents | None, *, is_device: bool) -> str | None:
    if contents is None:
        return "akv cannot read its label; check its owner, its hard links and its drive"
    if is_device:
        return "a block device stays as it is; `akv serve --force` empties it, and `blkdiscard` erases it"
    if path.is_symlink():
        return f"it is a link; delete {os.path.realpath(path)} yourself"
    if path.name != CARD_FILE:  # akv creates no drive with another name.
        return "akv did not create this file; delete it yourself"
    return None


@contextmanager
def lock_stopped(paths: ServerPaths, *, delays_start: bool = False) -> Iterator[None]:
    """Keep servers from starting in a directory. Wait for an automatic server whose engines have all exited.

    With `delays_start`, an `akv serve` that starts meanwhile waits for the lock instead of failing.

    Raises:
        ServerRunningError: A server runs or starts there.
        ServerError: The directory is inaccessible.
    """
    if not os.path.exists(paths.server_lock):
        # No server has run here. Creating the lock would leave a file in a mistyped directory.
        yield
        return
    deadline = Deadline(STOP_SECONDS)
    with state_errors():
        file = require_trusted(paths.server_lock)
        while (lock := try_lock(file)) is None and _is_stopping(paths) and not deadline.expired:
            time.sleep(_POLL_SECONDS)
        if lock is None:
            time.sleep(_POLL_SECONDS)  # The supervisor removes its socket just before it releases the lock.
            lock = try_lock(file)
    if lock is None:
        raise ServerRunningError(
            f"a server is running or starting in {paths.state}; stop `akv serve`, or the engines of `akv run`"
        )
    try:
        if delays_start:
            mark_stopping(lock)
        refuse_other_host(paths.state)
        yield
    finally:
        os.close(lock)


def _is_stopping(paths: ServerPaths) -> bool:
    return os.path.exists(paths.supervisor_socket) and not has_engines(paths.engines_lock)


@dataclass(frozen=True, slots=True)
class Removal:
    """The plan for removing a cache. Call `plan` and `execute` inside `lock_stopped`.

    Attributes:
        drives: All drives. Those without an `obstacle` are deleted.
        records: The small files that describe the cards, and the sockets that a killed server has left.
        inodes: The device and inode numbers of the files to delete.
    """

    paths: ServerPaths
    drives: Sequence[StoredDrive] = ()
    records: Sequence[Path] = ()
    inodes: dict[Path, tuple[int, int]] = field(default_factory=dict)

    @classmethod
    def plan(cls, paths: ServerPaths) -> Removal:
        """Change nothing, and return the plan, which is empty if the directory has no cache.

        Raises:
            ServerError: A drive is in use, a later release wrote the directory, or it cannot be read.
        """
        saved = load_drives(paths.state)
        if not os.path.exists(paths.work / MARKER) and not saved.cards and not saved.earlier:
            return cls(paths)
        if later := later_state_files(paths):
            raise ServerError(f"a later release wrote {later[0]}; remove the cache with that release")
        drives = find_drives(paths)
        if busy := [drive.path for drive in drives if drive.is_in_use and drive.obstacle is None]:
            raise ServerError(f"another server is using {busy[0]}; stop that server first")
        files = [drive.path for drive in drives if drive.obstacle is None]
        records = list(_records(paths))
        is_left_over = not files and not saved.cards
        if is_left_over and (drives or saved.max_age):  # The list only has what an earlier removal has kept.
            records = [path for path in records if path.name != DRIVES_FILE]
        return cls(paths, drives, records, {file: _inode(file.lstat()) for file in (*files, *records)})

    @property
    def kept(self) -> list[StoredDrive]:
        return [drive for drive in self.drives if drive.obstacle is not None]

    def execute(self) -> None:
        """Delete the files. The list of drives is last, so that an interrupted removal can be repeated.

        Raises:
            OSError: A file cannot be deleted.
        """
        if not self.inodes:
            return
        for path, inode in self.inodes.items():
            if path.name != DRIVES_FILE:
                _unlink(path, inode)
        remove_moved_parts(self.paths)
        saved = load_drives(self.paths.state)
        if self.kept or saved.max_age:  # The maximum age also applies to the next cache.
            # A later start must not use these drives by itself, but `find_drives` must still find them.
            earlier = tuple(drive.path for drive in self.kept)
            emptied = replace(saved, cards=[], unavailable=(), earlier=earlier)
            save_drives(self.paths.state, emptied)
        else:
            (self.paths.state / DRIVES_FILE).unlink(missing_ok=True)


def has_clears(paths: ServerPaths) -> bool:
    """Return True if a stopped server has a record of clears, which `forget_clears` may delete.

    Raises:
        ServerError: A server runs, a later release wrote the directory, or the directory is inaccessible.
    """
    with lock_stopped(paths), state_errors():
        clears = GenerationsFile(paths.work)
        if later_state_files(paths) or clears.is_later():
            raise ServerError(f"a later release wrote {paths.state}; run this command with that release")
        return clears.marker.exists()


def forget_clears(paths: ServerPaths) -> None:
    """Delete a stopped server's record of clears, and with it the access to all of its blocks.

    The marker beside the record stays. The next start therefore treats the clears as lost, serves no
    earlier block, and empties the cards.

    Raises:
        ServerError: A server runs, or the directory is inaccessible.
    """
    with lock_stopped(paths), state_errors():
        GenerationsFile(paths.work).path.unlink(missing_ok=True)


def _records(paths: ServerPaths) -> Iterator[Path]:
    real = ServerPaths(resolve_trusted(paths.state), resolve_trusted(paths.runtime))
    candidates = [real.state / DRIVES_FILE, real.state / RESERVE_FILE]
    candidates += [real.work / name for name in _WORK_FILES]
    candidates += [real.runtime / name for name in RUNTIME_FILES]
    candidates += [real.bound_gateway_socket]
    candidates += sorted(file for pattern in CARD_RECORDS for file in real.card_records.glob(pattern))
    for path in candidates:
        with suppress(FileNotFoundError, NotADirectoryError):
            is_behind_link = path.parent.resolve() != path.parent
            if not stat.S_ISDIR(path.lstat().st_mode) and not is_behind_link:
                yield path


def _inode(status: os.stat_result) -> tuple[int, int]:
    return status.st_dev, status.st_ino


def _unlink(path: Path, inode: tuple[int, int]) -> None:
    """Delete the planned file, and not another one to which the owner of a directory has since linked."""
    directory = os.open(path.parent, os.O_PATH | os.O_DIRECTORY)
    try:
        if _inode(os.lstat(path.name, dir_fd=directory)) == inode:
            os.unlink(path.name, dir_fd=directory)
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from None
    finally:
        os.close(directory)
