"""Host resources of the dataplane: socket paths, file descriptors and the NVMe host identifier."""

from __future__ import annotations

import contextlib
import os
import resource
import socket
import stat
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

from controlplane.base.backoff import Deadline
from controlplane.base.disk_errors import is_disk_error, write_failure
from controlplane.base.files import write_atomically
from controlplane.base.logging import get_logger
from controlplane.base.memory_keeper import PROGRESS_SECONDS, WAIT_EVENT, is_exiting
from controlplane.base.unix_sockets import peer_process
from controlplane.gateway.server_paths import link_of_socket

log = get_logger("dataplane")

HOST_UUID_FILE = "host_uuid"
_CONNECT_SECONDS = 1.0
# Linux frees about 7 GiB of small pages per second.
_EXIT_SECONDS = 600.0
_POLL_SECONDS = 0.1


# The descriptors that a fully loaded gateway needs:
# - nine for each of 1,024 sessions: the socket, the arena, a pidfd, both ends of the release socket (see
#   core/arena/lease.hpp), and four descriptors passed by the client;
# - 1,024 sockets that are being closed;
# - the files of 4,096 mappings;
# - one for each pair of a card and a worker, with 64 of each;
# - a reserve for admin queues, logs and the control socket.
REQUIRED_DESCRIPTORS = 19_456
# Each additional path to a card needs one more descriptor per worker. Local reads add two per worker and
# path, and one per drive while a worker connects. REQUIRED_DESCRIPTORS covers these for 32 workers and eight
# local cards with eight drives and two paths each. _WANTED_DESCRIPTORS also covers the largest gateways, one
# descriptor for each local write in flight, and the release sockets that a hung drive or card keeps open
# after their sessions.
_WANTED_DESCRIPTORS = 65_536


class HostSetupError(Exception):
    """A path is unusable. The message names the setting and the fix."""


def raise_descriptor_limit() -> int:
    """Raise the soft RLIMIT_NOFILE so that clients cannot use up the descriptors that cards need.

    Returns:
        The resulting soft limit.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = _WANTED_DESCRIPTORS if hard == resource.RLIM_INFINITY else min(_WANTED_DESCRIPTORS, hard)
    if soft == resource.RLIM_INFINITY or soft >= target:
        return soft
    resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
    return target


def claim_socket(key: str, path: Path) -> None:
    """Prepare a Unix socket path, removing a socket left by a dead process. Waits for a process that exits.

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
    deadline = Deadline(_EXIT_SECONDS)
    owner = _listener(key, path)
    while owner is not None and is_exiting(owner) and not deadline.expired:
        # The owner was killed together with its memory keeper, and closes its sockets after its pages.
        log.warning(WAIT_EVENT, pid=owner, reason="Linux is freeing its memory tier")
        next_report = Deadline(PROGRESS_SECONDS)
        while is_exiting(owner) and not next_report.expired:  # More connections would fill the backlog.
            time.sleep(_POLL_SECONDS)
        owner = _listener(key, path)
    if owner is not None and _listener(key, path) is not None:  # The owner may have been reaped just now.
        raise HostSetupError(
            f"{key}: {str(path)!r} is in use by another dataplane; stop that one, or choose another path"
        )
    path.unlink(missing_ok=True)


def _listener(key: str, path: Path) -> int | None:
    """Return the PID of the process that listens at `path`, if any."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as client:
        client.settimeout(_CONNECT_SECONDS)
        try:
            client.connect(str(path))
        except (ConnectionRefusedError, FileNotFoundError):
            return None
        except OSError as error:
            raise HostSetupError(
                f"{key}: cannot check whether {str(path)!r} is in use: {error.strerror or error}"
            ) from error
        pid, _ = peer_process(client)
        return pid


@contextlib.contextmanager
def linked_socket(path: Path) -> Iterator[None]:
    """Link DIR/gateway.sock to the client socket DIR/engines/gateway.sock while the context is active.

    A socket at any other path gets no link. Only clients outside containers need the link, so a failure to
    create it is logged and otherwise ignored.
    """
    link = link_of_socket(path)
    is_linked = link is not None and _create_link(link, path)
    try:
        yield
    finally:
        if link is not None and is_linked:
            with contextlib.suppress(OSError):
                link.unlink()


def _create_link(link: Path, socket_path: Path) -> bool:
    """Create the link, and return True on success. A stale socket is the only file that the link replaces."""
    target = socket_path.relative_to(link.parent)
    try:
        if not (link.is_symlink() and link.readlink() == target):
            claim_socket("client_socket", link)
            link.symlink_to(target)
    except (HostSetupError, OSError) as error:
        log.warning("Client socket is not linked", link=str(link), error=str(error))
        return False
    return True


@contextlib.contextmanager
def umask(mask: int) -> Iterator[None]:
    """Set the umask temporarily. The umask affects all threads, so call this function only at startup."""
    previous = os.umask(mask)
    try:
        yield
    finally:
        os.umask(previous)


def host_uuid(state_dir: Path) -> str:
    """Return the NVMe host identifier, creating it in `state_dir` if it is missing or damaged.

    Raises:
        HostSetupError: The file cannot be read or written.
    """
    _make_directory("state_dir", state_dir)
    file = state_dir / HOST_UUID_FILE
    created = str(uuid.uuid4())
    try:
        return str(uuid.UUID(file.read_text(encoding="ascii").strip()))
    except FileNotFoundError:
        pass
    except ValueError:
        log.warning("Damaged host identifier replaced", file=str(file), host_uuid=created)
    except OSError as error:
        raise HostSetupError(f"state_dir: {str(file)!r} is not readable: {error.strerror}") from error
    try:
        write_atomically(file, f"{created}\n", 0o600, writer=str(os.getpid()))
    except OSError as error:
        raise HostSetupError(f"state_dir: {write_failure(state_dir, error)}") from error
    return created


def _make_directory(key: str, directory: Path) -> None:
    try:
        directory.mkdir(mode=0o755, parents=True, exist_ok=True)
    except OSError as error:
        if is_disk_error(error):
            raise HostSetupError(f"{key}: {write_failure(directory, error)}") from error
        raise HostSetupError(f"{key}: {str(directory)!r} cannot be created: {error.strerror}") from error
