"""The sockets at which a client looks for the gateway, if its caller names none."""

from __future__ import annotations

import hashlib
import os
import re
import socket
import stat
from contextlib import suppress

_SYSTEM_SOCKET = "/run/akv/gateway.sock"
_SOCKET_NAME = "gateway.sock"


def default_sockets() -> list[str]:
    """Return the socket that the environment names, or else the user's socket and the system's socket."""
    if named := os.environ.get("AKV_GATEWAY_SOCKET"):
        return [named]
    if directory := os.environ.get("AKV_DIR"):
        return [os.path.abspath(os.path.join(os.path.expanduser(directory), _SOCKET_NAME))]
    return [os.path.join(_user_directory(), _SOCKET_NAME), _SYSTEM_SOCKET]


def moved_socket(path: str) -> str | None:
    """Return the socket that replaces `path`, if the server's disk was too full for it.

    This repeats `ServerPaths.spare` of `controlplane.gateway.server_paths`.
    """
    directory, name = os.path.split(path)
    with suppress(OSError):
        records = os.stat(os.path.join(directory, "cards"))
        spare = f"/dev/shm/akv-{records.st_uid}-{records.st_dev}-{records.st_ino}"  # noqa: S108
        status = os.lstat(spare)
        is_trusted = stat.S_ISDIR(status.st_mode) and status.st_uid == records.st_uid
        if name == _SOCKET_NAME and is_trusted and os.path.exists(moved := os.path.join(spare, name)):
            return moved
    return None


def _user_directory() -> str:
    """Repeat `user_paths` of `controlplane.gateway.server_paths`, which engines cannot import."""
    home = os.path.expanduser("~")
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.join("/" if home == "~" else home, ".cache")
    host = socket.gethostname()
    if not re.fullmatch(r"[\w.-]{1,12}", host, re.ASCII):
        host = hashlib.sha256(os.fsencode(host)).hexdigest()[:12]
    return os.path.abspath(os.path.join(cache, "akv", f"server-{host}"))
