"""Opens drives safely, even in a directory whose entries another user can replace at any time.

Every check and every change applies to an open descriptor, so replacing the path afterwards has no effect.
"""

from __future__ import annotations

import fcntl
import os
import pwd
import signal
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from controlplane.base.trusted_paths import UntrustedPathError, require_owner, require_trusted, resolve_shared
from controlplane.base.user_namespace import acts_as_root
from controlplane.server.errors import ServerError
from controlplane.server.volumes import GROUP_AND_OTHERS, is_private, privacy_problem

TRUST_VARIABLE = "AKV_TRUST_VOLUME"
_TRUST_FIX = (
    f"if you trust everyone who can reach the volume, put {TRUST_VARIABLE}=1 before the command, and "
    "otherwise name another drive"
)


def descriptor_path(descriptor: int) -> Path:
    """Return a path that leads to an open file, here and in a child that inherits the descriptor."""
    return Path(f"/proc/self/fd/{descriptor}")


@contextmanager
def open_drive(path: Path, *, create: bool = False) -> Iterator[int]:
    """Yield an O_PATH descriptor. With `create`, a missing file and its directories are created first.

    If the caller raises an exception, a file that this call has created is removed again.

    Raises:
        UntrustedPathError: The path leads through a link that another user may have planted.
        OSError: The path cannot be opened.
    """
    real = resolve_shared(path)
    with ExitStack() as stack:

        def enter(name: str, directory: int | None, flags: int) -> int:
            opened = os.open(name, flags | os.O_NOFOLLOW, 0o600, dir_fd=directory)
            stack.callback(os.close, opened)
            return opened

        try:
            directory = None
            for name in real.parts[:-1]:
                if create:
                    with suppress(FileExistsError):
                        os.mkdir(name, 0o755, dir_fd=directory)
                directory = enter(name, directory, os.O_PATH | os.O_DIRECTORY)
            if create:
                with suppress(FileExistsError):
                    os.close(os.open(real.name, os.O_CREAT | os.O_EXCL, 0o600, dir_fd=directory))
                    stack.enter_context(_removed_on_error(real.name, directory))
            descriptor = enter(real.parts[-1], directory, os.O_PATH)
            # Count the links by name. A planted hard link that was removed again would not show in fstat.
            status = os.lstat(real.parts[-1], dir_fd=directory)
        except OSError as error:
            raise OSError(error.errno, error.strerror, str(path)) from None
        if stat.S_ISLNK(status.st_mode) or not os.path.samestat(status, os.fstat(descriptor)):
            raise UntrustedPathError(path, "was just replaced by another user", "name another drive")
        if stat.S_ISREG(status.st_mode) and status.st_nlink > 1:
            raise UntrustedPathError(path, "may be a hard link of another user", "remove its other names")
        yield descriptor


@contextmanager
def _removed_on_error(name: str, directory: int | None) -> Iterator[None]:
    try:
        yield
    except Exception:
        with suppress(OSError):
            os.unlink(name, dir_fd=directory)
        raise


def require_private_volume(path: Path) -> None:
    """Raise UntrustedPathError if a drive's file is not private, or is missing, and the volume is the cause.

    No `chmod` or `chown` would help then, so call this function before `require_own`.
    """
    with suppress(OSError):
        status = path.stat()
        if not stat.S_ISREG(status.st_mode) or is_private(status):
            return
    if problem := privacy_problem(path):
        raise UntrustedPathError(path, f"is on a volume that {problem}", _TRUST_FIX)


def require_own(path: Path, descriptor: int, user: pwd.struct_passwd | None, *, private: bool) -> None:
    """Raise UntrustedPathError if another user controls a drive.

    Args:
        path: The drive.
        descriptor: The result of `open_drive`.
        user: The server's account, which is allowed to own a file, as it does after a crash.
        private: If this process is root, also refuse a file of root that other users can access.
    """
    status = os.fstat(descriptor)
    if stat.S_ISBLK(status.st_mode):
        require_trusted(path)
        return
    require_owner(path, status, service=user)
    if private and acts_as_root() and status.st_uid == 0 and status.st_mode & GROUP_AND_OTHERS:
        fix = "remove it, or run `chmod 600` on it if no process has it open"
        raise UntrustedPathError(path, "is open to other users", fix)


def make_private(path: Path, descriptor: int) -> None:
    """Take ownership of a file that passed `require_own`, and deny other users access. Skips a device.

    Raises:
        UntrustedPathError: The volume ignores or refuses the change.
        ServerError: The file was readable by other users, and a process has the file open.
    """
    status = os.fstat(descriptor)
    # If root created the file for this unprivileged user, keep the mode that root chose.
    if not stat.S_ISREG(status.st_mode) or os.geteuid() not in (0, status.st_uid):
        return
    file = descriptor_path(descriptor)
    if status.st_uid != os.geteuid():
        os.chown(file, 0, 0)
    with suppress(OSError):  # On a volume that refuses chmod, the file may be private already.
        file.chmod(0o600)
    if not is_private(os.fstat(descriptor)):
        raise UntrustedPathError(
            path, "is on a volume that ignores chmod, and is open to other users", _TRUST_FIX
        )
    if status.st_mode & GROUP_AND_OTHERS and _is_open_elsewhere(file):
        # Leave the file group-readable, so that the next attempt does not trust it. Do not restore the
        # original mode, because the former owner may have set the setuid bit.
        file.chmod(0o640)
        raise ServerError(
            f"{path} can be read by other users, and a process has it open; stop that process (see "
            f"`fuser -v {path}`), or name another drive"
        )


def _is_open_elsewhere(file: Path) -> bool:
    """Return True if a process has the file open. Return False if leases are not supported.

    The kernel grants a write lease only on a file's only open descriptor.
    """
    descriptor = os.open(file, os.O_RDONLY | os.O_NONBLOCK)
    try:
        # Request SIGURG, which is ignored, for a broken lease. The default, SIGIO, would kill this process.
        fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    finally:
        os.close(descriptor)
    return False
