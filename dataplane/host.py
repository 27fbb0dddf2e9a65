"""Host resources of the dataplane: socket paths, file descriptors and the NVMe host identifier."""

from __future__ import annotations

import contextlib
import os
import resource
import socket
import stat
import uuid
from collections.abc import Iterator
from pathlib import Path

HOST_UUID_FILE = "host_uuid"
_PROBE_SECONDS = 1.0


# Nine for each of 1,024 sessions (socket, arena, pidfd, both ends of the release socket, four passed ones),
# 1,024 sockets that are being closed, the release sockets of 4,096 mappings that outlive their sessions, one
# per card and worker (64 of each), and some for admin queues, logs and the control socket.
REQUIRED_DESCRIPTORS = 19_456


class HostSetupError(Exception):
    """A path is unusable. The message names the setting and the fix."""


def raise_descriptor_limit() -> int:
    """Raise the soft RLIMIT_NOFILE so that clients cannot use up the descriptors that cards need.

    Returns:
        The resulting soft limit.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = REQUIRED_DESCRIPTORS if hard == resource.RLIM_INFINITY else min(REQUIRED_DESCRIPTORS, hard)
    if soft == resource.RLIM_INFINITY or soft >= target:
        return soft
    resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
    return target


def claim_socket(key: str, path: Path) -> None:
    """Prepare a Unix socket path, removing a socket left by a dead process.

    Args:
        key: Name of the setting, for error messages.
        path: Path of the socket.

    Raises:
        HostSetupError: The socket is in use, or the path is another kind of file.
    """
    _make_directory(key, path.parent)
    try:
        mode = path.lstat().st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(mode):
        raise HostSetupError(f"{key}: {str(path)!r} exists and is not a socket; remove it")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(_PROBE_SECONDS)
        try:
            probe.connect(str(path))
        except ConnectionRefusedError:
            path.unlink(missing_ok=True)
            return
        except FileNotFoundError:
            return
        except OSError as error:
            raise HostSetupError(
                f"{key}: {str(path)!r} cannot be probed: {error.strerror or error}"
            ) from error
    raise HostSetupError(
        f"{key}: {str(path)!r} is in use by another dataplane; stop that one, or choose another path"
    )


@contextlib.contextmanager
def private_files() -> Iterator[None]:
    """Create files and sockets with mode 0600. The umask is process-wide, so use this only at startup."""
    previous = os.umask(0o177)
    try:
        yield
    finally:
        os.umask(previous)


def host_uuid(state_dir: Path) -> str:
    """Return the NVMe host identifier, creating it in `state_dir` on first use.

    Raises:
        HostSetupError: The directory is not writable or the file is corrupt.
    """
    _make_directory("state_dir", state_dir)
    file = state_dir / HOST_UUID_FILE
    if not file.exists():
        _write_host_uuid(file)
    return _read_host_uuid(file)


def _write_host_uuid(file: Path) -> None:
    """Create the file atomically. If two processes race, the first one wins."""
    temporary = file.with_name(f"{HOST_UUID_FILE}.{os.getpid()}")
    try:
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        with os.fdopen(descriptor, "w") as writer:
            writer.write(f"{uuid.uuid4()}\n")
        with contextlib.suppress(FileExistsError):
            file.hardlink_to(temporary)
        temporary.unlink()
    except OSError as error:
        raise HostSetupError(f"state_dir: {str(file.parent)!r} is not writable: {error.strerror}") from error


def _read_host_uuid(file: Path) -> str:
    try:
        return str(uuid.UUID(file.read_text(encoding="ascii").strip()))
    except (OSError, ValueError) as error:
        raise HostSetupError(
            f"state_dir: {str(file)!r} does not contain a UUID: {error}; remove the file"
        ) from error


def _make_directory(key: str, directory: Path) -> None:
    try:
        directory.mkdir(mode=0o755, parents=True, exist_ok=True)
    except OSError as error:
        raise HostSetupError(f"{key}: {str(directory)!r} cannot be created: {error.strerror}") from error
