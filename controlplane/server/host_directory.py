"""Keeps the servers of several hosts apart in a shared home directory.

Each host name has its own default directory. A host without one takes over the idle directory of another host
name, because a container usually gets a new name when it restarts.

File locks may be invisible to other hosts, as on NFS with `nolock`. A server therefore also writes its host's
name to `HOST_FILE`, and updates the file's modification time as a heartbeat. A clean stop erases the name.

A restarted container looks like a new node, so a new node may take over the cache of a node whose server has
stopped. Two nodes with the same host name need different `--dir`.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from controlplane.base.backoff import Deadline
from controlplane.base.files import sync_path, try_lock
from controlplane.base.trusted_paths import require_trusted
from controlplane.gateway.server_paths import HOST_DIRECTORY_PREFIX, ServerPaths, user_paths
from controlplane.server.account import HOST_FILE, state_errors
from controlplane.server.drives.inspection import inspect_drive
from controlplane.server.drives.plan import CARD_FILE
from controlplane.server.drives.saved import DRIVES_FILE, saved_named_drives
from controlplane.server.earlier_directory import earlier_paths
from controlplane.server.errors import ServerError

_HEARTBEAT_SECONDS = 1.0
# A server whose heartbeat stops for this long was killed.
_SILENCE_SECONDS = 5.0
_POLL_SECONDS = 0.1
_ADOPTION_LOCK = "adoption.lock"
_ADOPTION_SECONDS = 30.0
_MAX_NAME_BYTES = 64


@dataclass(frozen=True, slots=True)
class _Heartbeat:
    """The state of a directory's `HOST_FILE`. `host` is None if no server runs or was killed there."""

    host: str | None
    modified_ns: int


def adopt_idle_directory(paths: ServerPaths, named: Sequence[Path] = ()) -> None:
    """If `paths` is the user's default and does not exist, rename another host's idle directory to it.

    Failing that, rename the directory of version 1, whatever `named` is, because its clears must hold.
    earlier_directory.py takes over if that is impossible too.

    If the directory exists, mark it as about to be used, so that no other host takes it. The call takes
    several seconds if another host's server was killed. A failure is ignored, and costs only cached blocks.

    Args:
        paths: The server's directories.
        named: The drives that the user names, if any. Only a directory that lists one of them is adopted.
    """
    if paths != user_paths():
        return
    with suppress(OSError):
        if paths.state.exists():
            if _read_heartbeat(paths.state).host in (None, socket.gethostname()):
                os.close(_write_host_name(paths.state))
            return
        lists = paths.state.parent.glob(f"{HOST_DIRECTORY_PREFIX}*/{DRIVES_FILE}")
        silent = _silent_directories(drive_list.parent for drive_list in lists)
        for directory in sorted(silent, key=lambda name: silent[name].modified_ns, reverse=True):
            with suppress(OSError, ServerError):
                if _fits(directory, named) and _rename_if_idle(directory, silent[directory], paths.state):
                    print(f"akv: this host continues with the idle cache of {directory}", file=sys.stderr)
                    return
        if earlier := earlier_paths(paths):
            with suppress(ServerError):
                if _fits(earlier.state, ()) and _rename_if_idle(earlier.state, None, paths.state):
                    print(f"akv: the cache in {earlier.state} has moved to {paths.state}", file=sys.stderr)


def refuse_other_host(state: Path) -> None:
    """Raise ServerError if a server on another host uses the directory `state`."""
    with state_errors():
        host = _read_heartbeat(state).host
        if host in (None, socket.gethostname()) or _silent_directories([state]):
            return
    raise ServerError(
        f"`akv serve` on the host {host} is using {state}; stop it there, or give each host its own "
        "directory with --dir or AKV_DIR"
    )


@contextmanager
def heartbeat(state: Path) -> Iterator[None]:
    """Show other hosts that this host uses the directory `state`. The caller must hold the server's lock."""
    with state_errors():
        descriptor = _write_host_name(state)
    if state == user_paths().state:
        with suppress(OSError):  # The next host may find no free inode for this file.
            state.with_name(_ADOPTION_LOCK).touch(0o600, exist_ok=False)
    stop = threading.Event()

    def beat() -> None:
        while not stop.wait(_HEARTBEAT_SECONDS):
            with suppress(OSError):
                os.utime(descriptor)

    # Use a thread, because the server blocks while it prepares its drives.
    thread = threading.Thread(target=beat, name="heartbeat", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join(_SILENCE_SECONDS)
        with suppress(OSError):
            _erase_host_name(descriptor)
        os.close(descriptor)


def _erase_host_name(descriptor: int) -> None:
    """Overwrite the name with zeros. The file keeps its block, which the next start needs on a full disk."""
    try:
        os.pwrite(descriptor, bytes(_MAX_NAME_BYTES), 0)
        os.fsync(descriptor)
    except OSError:
        os.ftruncate(descriptor, 0)


def _write_host_name(directory: Path) -> int:
    """Write this host's name to the directory's `HOST_FILE`, and return the open descriptor."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW
    descriptor = os.open(require_trusted(directory / HOST_FILE), flags, 0o644)
    with suppress(OSError):  # A full disk must not prevent the start.
        # Truncate after the write, because an empty file means that the directory is idle.
        os.ftruncate(descriptor, os.write(descriptor, os.fsencode(socket.gethostname())))
        os.utime(descriptor)  # On NFS, this call also sends the name to the file server.
    return descriptor


def _read_heartbeat(directory: Path) -> _Heartbeat:
    # Open the file, because NFS may answer a plain stat from its cache.
    with suppress(FileNotFoundError), require_trusted(directory / HOST_FILE).open("rb") as file:
        host = os.fsdecode(file.read(_MAX_NAME_BYTES).rstrip(b"\0"))
        return _Heartbeat(host or None, os.fstat(file.fileno()).st_mtime_ns)
    return _Heartbeat(None, 0)


def _silent_directories(directories: Iterable[Path]) -> dict[Path, _Heartbeat]:
    """Return the directories whose server has stopped or was killed, each with its last heartbeat.

    This function waits for a change instead of judging a heartbeat's age, because hosts' clocks may differ.
    """
    silent = {directory: _read_heartbeat(directory) for directory in directories}
    deadline = Deadline(_SILENCE_SECONDS)
    while any(last.host for last in silent.values()) and not deadline.expired:
        time.sleep(_POLL_SECONDS)
        latest = {directory: _read_heartbeat(directory) for directory in silent}
        silent = {name: now for name, now in latest.items() if now == silent[name] or now.host is None}
    return silent


def _fits(directory: Path, named: Sequence[Path]) -> bool:
    """Return True if this host has all of the directory's saved drives, and `named` has one or is empty."""
    drives = saved_named_drives(directory)
    saved = {drive.path.resolve() for drive in drives}
    if named and not any({path.resolve(), (path / CARD_FILE).resolve()} & saved for path in named):
        return False
    # Compare the labels, because each host may have a local drive at the same path.
    return all(asyncio.run(inspect_drive(drive.path)).id == drive.id for drive in drives)


def _rename_if_idle(directory: Path, last: _Heartbeat | None, target: Path) -> bool:
    """Rename `directory` to `target`, unless it is in use. Return True if `target` exists afterwards.

    `last` is None for a directory of version 1, which has no heartbeat and must not get one under its name.
    """
    with ExitStack() as stack:
        # Take turns. Otherwise each of two processes could mistake the other's locks for a server's.
        stack.callback(os.close, _wait_for_lock(target.with_name(_ADOPTION_LOCK)))
        if target.exists():
            return True
        if last is not None and _read_heartbeat(directory) != last:
            return False
        for file in require_trusted(directory).glob("*.lock"):
            lock = try_lock(file)
            if lock is None:
                return False
            stack.callback(os.close, lock)
        if last is not None:
            os.close(_write_host_name(directory))
        directory.rename(target)
        os.close(_write_host_name(target))
        sync_path(target.parent)
    return True


def _wait_for_lock(file: Path) -> int:
    deadline = Deadline(_ADOPTION_SECONDS)
    while (lock := try_lock(file)) is None:
        if deadline.expired:
            raise TimeoutError(f"{file} stays locked")
        time.sleep(_POLL_SECONDS)
    return lock
