"""Lets a server start in a directory whose disk is full, by keeping its temporary files in memory.

The spare directory (see `ServerPaths.spare`) gets only the files that each start writes anew. The list of
drives and the saved clears stay on the disk, so a start that must change them still fails.

Reserved space would not be enough, because other programs take it as soon as it is released, and an exceeded
quota allows no new file at all.
"""

from __future__ import annotations

import shutil
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from controlplane.base.disk_errors import is_full, space_error
from controlplane.base.trusted_paths import make_trusted_directory
from controlplane.gateway.server_paths import ENGINES_LOCK, SUPERVISOR_SOCKET, Movable, ServerPaths

# The entries of `akv run`, which outlast the server.
_KEPT = (SUPERVISOR_SOCKET, ENGINES_LOCK)


def create_entry(paths: ServerPaths, path: Path, create: Callable[[Path], object]) -> None:
    """Call `create` with `path`, or on a full disk with the same name in the spare directory."""
    try:
        create(path)
    except OSError as error:
        spare = _make_spare(paths) if is_full(error) else None
        if spare is None:
            raise
        create(spare / path.name)


def blocked_parts(paths: ServerPaths) -> dict[Movable, OSError]:
    """Return the parts that are still on a disk that has no space for them, each with the error."""
    errors = {
        Movable.SECRET: space_error(paths.work),
        Movable.RUNTIME: space_error(paths.runtime),
        # Containers mount the socket's directory, so the socket moves only if not even an empty file fits.
        Movable.CLIENT_SOCKET: space_error(paths.runtime, file_bytes=0),
    }
    return {part: error for part, error in errors.items() if error and paths.moved(part.value) is None}


def move_blocked_parts(paths: ServerPaths) -> OSError | None:
    """Move the `blocked_parts`, and return one of their errors, if any. The server's processes must not run.

    Raises:
        OSError: The disk is full, and the spare directory cannot be created.
    """
    blocked = blocked_parts(paths)
    for part, error in blocked.items():
        spare = _make_spare(paths)
        if spare is None:
            raise error
        if part is Movable.RUNTIME:
            with suppress(OSError):  # Nothing would update this copy.
                paths.status_file.unlink()
        make_trusted_directory(spare / part.value, 0o755 if part is Movable.CLIENT_SOCKET else 0o750)
    return next(iter(blocked.values()), None)


def remove_moved_parts(paths: ServerPaths) -> None:
    """Return to the server's own directories. The server's processes must not run."""
    spare = paths.spare()
    if spare is None:
        return
    with suppress(OSError):
        for entry in spare.iterdir():
            if entry.is_dir():
                shutil.rmtree(entry)
            elif entry.name not in _KEPT:
                entry.unlink()
        spare.rmdir()


def _make_spare(paths: ServerPaths) -> Path | None:
    """Return the spare directory, or None if it cannot be created or another user has taken its name."""
    with suppress(OSError):
        paths.spare_name().mkdir(0o700)
    if spare := paths.spare():
        # The spare directory must not admit users whom the runtime directory keeps out.
        runtime = paths.runtime.resolve()
        is_open = all(path.stat().st_mode & stat.S_IXOTH for path in (runtime, *runtime.parents))
        spare.chmod(0o755 if is_open else 0o700)
    return spare
