"""Tests what a volume supports. Network and FUSE volumes lack features that akv otherwise relies on.

Each test uses a temporary file near a path, which need not exist. If that file cannot be created, the test
passes, and the caller's own write reports the cause.
"""

from __future__ import annotations

import ctypes
import errno
import os
import re
import socket
import stat
import tempfile
from contextlib import suppress
from pathlib import Path

from controlplane.base.files import read_or_empty
from controlplane.base.trusted_paths import user_name

GROUP_AND_OTHERS = stat.S_IRWXG | stat.S_IRWXO
_PREFIX = ".akv-test-"
_UNSUPPORTED = (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL)


def nearest_existing(path: Path) -> Path:
    """Return the first existing entry among the absolute `path` and the ancestors of `path`."""
    return next(filter(os.path.exists, (path, *path.parents)))


def _directory_of(path: Path) -> Path:
    return next(filter(os.path.isdir, (path, *path.parents)))


def has_fallocate(path: Path) -> bool:
    """Return False if a card's file at `path` would be sparse, because the volume cannot reserve space."""
    # `os.posix_fallocate` would succeed on any volume, because glibc falls back to writing.
    fallocate = ctypes.CDLL(None, use_errno=True).fallocate
    fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)
    with suppress(OSError), tempfile.NamedTemporaryFile(prefix=_PREFIX, dir=_directory_of(path)) as file:
        return fallocate(file.fileno(), 0, 0, 1) == 0 or ctypes.get_errno() not in _UNSUPPORTED
    return True


def has_direct_io(path: Path) -> bool:
    """Return True if a new card's file at `path` would support direct I/O."""
    with suppress(OSError), tempfile.NamedTemporaryFile(prefix=_PREFIX, dir=_directory_of(path)) as file:
        os.close(os.open(f"/proc/self/fd/{file.fileno()}", os.O_RDONLY | os.O_DIRECT))
        return True
    return False


def is_in_memory(path: Path) -> bool:
    """Return True if an existing file or block device is kept in RAM."""
    if path.is_block_device():
        return path.resolve().name.startswith(("ram", "zram"))
    device = path.stat().st_dev
    mount = rf"^\d+ \d+ {os.major(device)}:{os.minor(device)} .* - (tmpfs|ramfs) "
    return re.search(mount, read_or_empty(Path("/proc/self/mountinfo")), re.MULTILINE) is not None


def is_private(status: os.stat_result) -> bool:
    """Return True if a file belongs to this process's user, and no other user has access."""
    return status.st_uid == os.geteuid() and not status.st_mode & GROUP_AND_OTHERS


def privacy_problem(path: Path) -> str | None:
    """Return why a new file near `path` would not be private, as a phrase about the volume, or None."""
    with suppress(OSError), tempfile.NamedTemporaryFile(prefix=_PREFIX, dir=_directory_of(path)) as file:
        status = os.fstat(file.fileno())
        if status.st_uid != os.geteuid():
            return f"gives new files to the user {user_name(status.st_uid)}"
        if not is_private(status):
            return f"ignores chmod, and opens new files to other users (mode {status.st_mode & 0o777:o})"
    return None


def state_problem(path: Path) -> str | None:
    """Like `privacy_problem`, but also requires chmod, which the server needs for its own files."""
    if problem := privacy_problem(path):
        return problem
    with suppress(OSError), tempfile.NamedTemporaryFile(prefix=_PREFIX, dir=_directory_of(path)) as file:
        try:
            os.fchmod(file.fileno(), 0o640)
        except OSError as error:
            if isinstance(error, PermissionError) or error.errno in _UNSUPPORTED:
                return "refuses chmod"
    return None


def has_sockets(path: Path) -> bool:
    """Return False if the volume of `path` cannot hold a Unix socket."""
    with suppress(OSError), tempfile.TemporaryDirectory(prefix=_PREFIX, dir=_directory_of(path)) as name:
        directory = os.open(name, os.O_PATH)
        try:
            with socket.socket(socket.AF_UNIX) as listener:
                listener.bind(f"/proc/self/fd/{directory}/socket")  # The real path may be too long.
        except OSError as error:
            return error.errno not in (errno.EPERM, *_UNSUPPORTED)
        finally:
            os.close(directory)
    return True
