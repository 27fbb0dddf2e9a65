"""Bounded reads, atomic writes, file locks and ownership markers.

All functions block on file I/O, and a sync can take seconds.

akv overwrites, renames and deletes only paths that carry its ownership marker, and marks only paths that are
missing or empty. A marker is an empty file. akv writes the marker before any data, so an interrupted claim
can simply be repeated. `deploy/install-awide-cluster.sh` writes and checks the same directory marker.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from controlplane.base.trusted_paths import UntrustedPathError, require_trusted
from controlplane.base.user_namespace import acts_as_root

# The marker is not a hidden file, so that `rm -r DIRECTORY/*` removes akv's claim together with the data.
MARKER = "created-by-akv"
# A new file system contains this directory, and still counts as empty.
_LOST_AND_FOUND = "lost+found"


class ForeignDataError(OSError):
    """A setting specifies a path that contains another program's data.

    Attributes:
        setting: The setting to change.
        path: The foreign file or directory.
    """

    def __init__(self, setting: str, path: Path, problem: str) -> None:
        super().__init__(f"{path} {problem}; set {setting} to another path")
        self.setting = setting
        self.path = path


class NotReadableError(ValueError):
    """The file is too large or is not a regular file."""


def read_bounded(path: Path, limit: int) -> bytes:
    """Read a regular file of at most `limit` bytes.

    Raises:
        NotReadableError: The file is too large, or is a pipe or device, which could block forever.
        OSError: The file cannot be opened or read.
    """
    # Without O_NONBLOCK, opening a FIFO would block.
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    with open(descriptor, "rb") as file:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise NotReadableError("is a pipe or a device; name a regular file")
        data = file.read(limit + 1)
        if len(data) > limit:
            size = os.fstat(descriptor).st_size
            raise NotReadableError(f"has {size} bytes; at most {limit} are read: is it the right file?")
    return data


def read_or_empty(path: Path) -> str:
    """Return the stripped text of a file in /sys or /proc, or an empty string if it cannot be read."""
    try:
        return path.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return ""


def permission_problem(mode: int) -> str | None:
    """Explain why a secret must not be kept in a file with this `st_mode`, or return None.

    The group may read, because Kubernetes mounts a Secret as root and grants access through `fsGroup`.
    """
    if not mode & (stat.S_IWGRP | stat.S_IRWXO):
        return None
    return f"is open to others (mode {mode & 0o777:o}); chmod 600 it, or mount it with defaultMode 0440"


def file_version(path: Path) -> tuple[int, int, int] | None:
    """Return a value that changes when the file is modified or replaced, or None if the file is missing.

    The value also changes when a symbolic link in `path` is pointed at another file.
    """
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_ino, status.st_ctime_ns, status.st_size


def write_atomically(
    path: Path,
    content: str | bytes,
    mode: int,
    *,
    durable: bool = True,
    writer: str = "",
    owner: int | None = None,
) -> None:
    """Replace a file so that readers see either the old or the new content in full.

    Args:
        path: Destination.
        content: New content. Text is encoded as UTF-8.
        mode: Permissions, regardless of the umask.
        durable: Wait until the new content would survive a power cut. If False, a power cut can corrupt the
            file, so use False only if the program can start without the file.
        writer: Suffix for the temporary file, needed if several processes write `path`.
        owner: The uid that will own the file, by default this process's user. Another owner requires root.

    Raises:
        OSError: The write failed. The error has a `filename`, and the temporary file has been removed.
    """
    temporary = path.with_name(f".{path.name}.{writer}.new" if writer else f".{path.name}.new")
    try:
        # Never reuse a leftover temporary file, which may be a link, or may be open in a process that must
        # not see the new content.
        temporary.unlink(missing_ok=True)
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
        with open(descriptor, "wb") as file:
            os.fchmod(descriptor, mode)
            if owner is not None:
                os.fchown(descriptor, owner, -1)
            file.write(content.encode() if isinstance(content, str) else content)
        if durable:
            replace_durably(temporary, path)
        else:
            os.replace(temporary, path)
    except OSError as error:
        with suppress(OSError):
            temporary.unlink()
        error.filename = error.filename or str(path)  # Errors from write() and fsync() have no file name.
        raise


def replace_durably(source: Path, destination: Path) -> None:
    """Rename a finished file, and block until its content and its new name would survive a power cut.

    Raises:
        OSError: A sync or the rename failed, for example across file systems.
    """
    sync_path(source)
    os.replace(source, destination)
    sync_path(destination.parent)


def sync_path(path: Path) -> None:
    """Flush a file's content or a directory's entries to the drive.

    Raises:
        OSError: `path` cannot be opened or synced. A file system without sync support is not an error.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    except OSError as error:
        # Some network file systems cannot sync directories.
        if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS):
            raise
    finally:
        os.close(descriptor)


def try_lock(path: Path) -> int | None:
    """Take an exclusive lock on a file without waiting, creating it with mode 0600 if needed.

    Returns:
        The descriptor that holds the lock, or None if the file is already locked. The lock is released when
        the last copy of the descriptor is closed, so it survives in a child process that is given a copy.

    Raises:
        OSError: The file cannot be opened or is a symbolic link.
    """
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(descriptor)
        if isinstance(error, BlockingIOError):
            return None
        raise OSError(f"the file system of {path} cannot lock files ({error.strerror})") from error
    return descriptor


def check_directory(directory: Path, setting: str) -> None:
    """Check that a directory is missing, is empty or has akv's ownership marker. Changes nothing.

    Raises:
        ForeignDataError: The directory has entries but no marker, or this user may not read it. The message
            tells the user to change `setting`.
        OSError: The directory cannot be listed for another reason.
    """
    try:
        names = {path.name for path in directory.iterdir()} - {_LOST_AND_FOUND}
    except FileNotFoundError:
        return
    except PermissionError:
        raise ForeignDataError(setting, directory, "is not readable by this user") from None
    if names and MARKER not in names:
        problem = f"does not belong to akv: it holds {min(names)} but no file {MARKER}"
        raise ForeignDataError(setting, directory, problem)


def check_trusted(directory: Path, setting: str) -> None:
    """If this process is root, check that no other user, except the caller of sudo, controls a directory.

    Raises:
        ForeignDataError: Another user controls the directory. The message says to change `setting`.
    """
    try:
        if acts_as_root():
            require_trusted(directory, sudo_user=True)
    except UntrustedPathError as error:
        raise ForeignDataError(setting, error.path, f"{error.problem}, so root does not use it") from None


def claim_directory(directory: Path, setting: str, mode: int = 0o700) -> None:
    """Mark a whole directory as owned by akv, creating it with `mode` if needed.

    Raises:
        ForeignDataError: `check_trusted` or `check_directory` rejects the directory.
        OSError: The directory or its marker cannot be created.
    """
    check_trusted(directory, setting)
    check_directory(directory, setting)
    directory.mkdir(mode, parents=True, exist_ok=True)
    # Check again: under a sticky parent such as /tmp, another user may have created the directory first.
    check_trusted(directory, setting)
    _mark(directory / MARKER)


def check_files(directory: Path, names: Collection[str], setting: str) -> None:
    """Check that each of `names` in a shared directory is missing or has akv's ownership marker.

    Raises:
        ForeignDataError: A path exists without a marker. The message says to change `setting`.
    """
    for name in names:
        if os.path.lexists(directory / name) and not os.path.lexists(_marker_of(directory, name)):
            raise ForeignDataError(setting, directory / name, "was not created by akv")


def claim_files(directory: Path, names: Collection[str], setting: str) -> None:
    """Mark the relative paths `names` as owned by akv, in an existing directory shared with other programs.

    Raises:
        ForeignDataError: A path exists without a marker, or `check_trusted` fails. No path was marked.
        OSError: A marker cannot be written.
    """
    check_trusted(directory, setting)
    check_files(directory, names, setting)
    for name in names:
        _mark(_marker_of(directory, name))


def _marker_of(directory: Path, name: str) -> Path:
    return directory / f".{name.replace('/', '-')}.{MARKER}"


def _mark(marker: Path) -> None:
    if not os.path.lexists(marker):
        marker.touch(0o600)
        sync_path(marker.parent)
