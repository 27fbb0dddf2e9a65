"""The files of `akv serve`, which `clustercli` and `akv run` find without options."""

from __future__ import annotations

import errno
import hashlib
import os
import re
import socket
import stat
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

from controlplane.base.memory_keeper import is_exiting
from controlplane.base.unix_sockets import peer_process
from controlplane.base.user_namespace import is_mapped, unmapped_uid

# The environment variable that sets `--dir` for the commands of `akv`.
DIRECTORY_VARIABLE = "AKV_DIR"
HOST_DIRECTORY_PREFIX = "server-"
# A Unix socket path is limited to 107 bytes, and the longest socket path adds 27 bytes to the directory.
_MAX_DIRECTORY_BYTES = 80
# The name of an ordinary user's directory in version 1, which server/earlier_directory.py migrates.
EARLIER_DIRECTORY = "server"
_ENGINES_SOCKET = Path("engines/gateway.sock")
SUPERVISOR_SOCKET = "automatic.sock"
ENGINES_LOCK = "engines.lock"
SPARE_PARENT = Path("/dev/shm")  # noqa: S108


class Movable(Enum):
    """A part of a server's files. The part has moved if the spare directory has an entry of this name."""

    SECRET = "keys"  # noqa: S105
    RUNTIME = "cards"
    """The cards' records, the gateway's settings and status file, and the sockets that no engine uses."""
    CLIENT_SOCKET = "engines"


@dataclass(frozen=True, slots=True)
class ServerPaths:
    """The directories of `akv serve`.

    Attributes:
        state: The directory for files that must survive a reboot.
        runtime: The directory for sockets, which may be the same as `state`.
    """

    state: Path
    runtime: Path

    @classmethod
    def inside(cls, directory: Path) -> ServerPaths:
        """Return the paths of `akv serve --dir directory`."""
        directory = directory.expanduser().absolute()
        return cls(directory, directory)

    def spare_name(self) -> Path:
        """Return the path of the spare directory. Raises OSError if no server has run here.

        The name comes from an inode, because containers with equal paths may share their /dev/shm.
        `akv_client.discovery` repeats this rule and that of `spare`.
        """
        records = (self.runtime / Movable.RUNTIME.value).stat()
        return SPARE_PARENT / f"akv-{records.st_uid}-{records.st_dev}-{records.st_ino}"

    def spare(self) -> Path | None:
        """Return the directory in memory that takes the files for which the disk has no space, if it exists.

        Every user can create that name, so the directory counts only if it belongs to the server's user.
        """
        with suppress(OSError):
            spare = self.spare_name()
            status = spare.lstat()
            owner = (self.runtime / Movable.RUNTIME.value).stat().st_uid
            if stat.S_ISDIR(status.st_mode) and status.st_uid == owner:
                return spare
        return None

    def moved(self, name: str) -> Path | None:
        """Return the spare directory's entry `name`, if it exists."""
        spare = self.spare()
        return spare / name if spare and os.path.lexists(spare / name) else None

    def _directory_of(self, part: Movable) -> Path:
        entry = self.moved(part.value)
        return entry.parent if entry else self.runtime

    @property
    def gateway_socket(self) -> Path:
        """The path that clients on this host use: a link to `bound_gateway_socket`, made by the dataplane.

        If the socket has moved, the link is missing, and a client given this path tries the spare directory.
        """
        return self.runtime / "gateway.sock"

    @property
    def reachable_gateway_socket(self) -> Path:
        """The path at which a client finds the gateway of `gateway_socket`."""
        return self._directory_of(Movable.CLIENT_SOCKET) / self.gateway_socket.name

    @property
    def bound_gateway_socket(self) -> Path:
        """The socket that the dataplane binds. Containers mount its directory, so keep other files out."""
        return self._directory_of(Movable.CLIENT_SOCKET) / _ENGINES_SOCKET

    @property
    def gateway_config(self) -> Path:
        """The settings that `akv serve` writes for its gateway."""
        return self._directory_of(Movable.RUNTIME) / "serve-gateway.yaml"

    @property
    def dataplane_socket(self) -> Path:
        return self._directory_of(Movable.RUNTIME) / "dataplane.sock"

    @property
    def status_file(self) -> Path:
        return self._directory_of(Movable.RUNTIME) / "status.prom"

    @property
    def api_socket(self) -> Path:
        return self._directory_of(Movable.RUNTIME) / "server.sock"

    @property
    def card_records(self) -> Path:
        return self._directory_of(Movable.RUNTIME) / Movable.RUNTIME.value

    @property
    def card_secret(self) -> Path:
        """The DH-HMAC-CHAP secret that `akv serve` writes for its cards and its gateway."""
        return (self.moved(Movable.SECRET.value) or self.work) / "serve.secret"

    @property
    def supervisor_socket(self) -> Path:
        """The socket of an automatic server's supervisor."""
        return self.moved(SUPERVISOR_SOCKET) or self.runtime / SUPERVISOR_SOCKET

    @property
    def server_lock(self) -> Path:
        """The file that is locked while a server runs."""
        return self.state / "serve.lock"

    @property
    def engines_lock(self) -> Path:
        """The file that is locked for each engine of an automatic server."""
        return self.moved(ENGINES_LOCK) or self.state / ENGINES_LOCK

    @property
    def work(self) -> Path:
        """The subdirectory of `state` that the running server writes, possibly as another user."""
        return self.state / "server"

    @property
    def is_default(self) -> bool:
        """True unless `--dir` chose the directories."""
        return self in (SYSTEM_PATHS, default_paths())


SYSTEM_PATHS = ServerPaths(Path("/var/lib/akv"), Path("/run/akv"))


def default_paths() -> ServerPaths:
    """Return the system's directories for root, and this host's directory in the user's cache otherwise."""
    if os.geteuid() == 0 and (unmapped_uid() is None or _container_offers_system_paths()):
        return SYSTEM_PATHS
    return user_paths()


def _container_offers_system_paths() -> bool:
    """Return True if the root of a user namespace can use the system's directories, and has a reason to.

    The reasons are that the image or a mount provides a directory, or that the container has other users, who
    look for the gateway there.
    """
    directories = (SYSTEM_PATHS.state, SYSTEM_PATHS.runtime)
    nearest = (next(filter(os.path.exists, (path, *path.parents))) for path in directories)
    if not all(os.access(path, os.W_OK) for path in nearest):
        return False
    return any(map(os.path.exists, directories)) or is_mapped("uid", 1)


def user_paths() -> ServerPaths:
    """Return this host's directory in the user's cache, which several hosts may share.

    `akv_client.discovery` repeats this rule, because neither package may import the other.
    """
    host = socket.gethostname()
    if not re.fullmatch(r"[\w.-]{1,12}", host, re.ASCII):  # A socket's path is limited to 107 bytes.
        host = hashlib.sha256(os.fsencode(host)).hexdigest()[:12]
    return ServerPaths.inside(user_cache() / f"{HOST_DIRECTORY_PREFIX}{host}")


def user_cache() -> Path:
    """Return akv's directory in the user's cache."""
    try:
        home = Path.home()
    except RuntimeError:  # HOME is unset and the user has no account. Docker sets HOME to / in this case.
        home = Path("/")
    return Path(os.environ.get("XDG_CACHE_HOME") or home / ".cache", "akv").absolute()


def link_of_socket(path: Path) -> Path | None:
    """Return DIR/gateway.sock for the socket DIR/engines/gateway.sock, and None for any other socket."""
    if not path.match(str(_ENGINES_SOCKET)):
        return None
    return ServerPaths.inside(path.parents[1]).gateway_socket


def connection_error(path: Path) -> OSError | None:
    """Try to connect to a Unix socket, without waiting. Return the error, or None if a server listens."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        try:
            probe.connect(str(path))
        except BlockingIOError:  # The server's backlog is full.
            return None
        except OSError as error:
            return error
        listener, _ = peer_process(probe)
    if is_exiting(listener):  # A killed gateway's socket may stay open until its memory has been freed.
        return ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
    return None


def is_serving(paths: ServerPaths) -> bool:
    """Return True if this user can reach a gateway in `paths`, or a server that is about to provide one."""
    # The API socket stays open while `akv serve` starts or restarts the gateway.
    return connection_error(paths.gateway_socket) is None or connection_error(paths.api_socket) is None


def may_be_served(path: Path) -> bool:
    """Return False if a socket is missing, or was left by a killed server."""
    error = connection_error(path)
    return error is None or (isinstance(error, PermissionError) and os.path.exists(path))


def length_problem(directory: Path) -> str | None:
    """Return a message with the fix if `directory` is too long to hold Unix sockets."""
    if len(os.fsencode(directory)) <= _MAX_DIRECTORY_BYTES:
        return None
    return f"{directory} is too long for Unix sockets; use a path of at most {_MAX_DIRECTORY_BYTES} bytes"
