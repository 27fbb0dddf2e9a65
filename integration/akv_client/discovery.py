"""The sockets at which a client looks for the gateway, if its caller names none."""

from __future__ import annotations

import hashlib
import os
import re
import socket

_SYSTEM_SOCKET = "/run/akv/gateway.sock"
_SOCKET_NAME = "gateway.sock"


def default_sockets() -> list[str]:
    """Return the socket that the environment names, or else the user's socket and the system's socket."""
    if named := os.environ.get("AKV_GATEWAY_SOCKET"):
        return [named]
    if directory := os.environ.get("AKV_DIR"):
        return [os.path.abspath(os.path.join(os.path.expanduser(directory), _SOCKET_NAME))]
    return [os.path.join(_user_directory(), _SOCKET_NAME), _SYSTEM_SOCKET]


def _user_directory() -> str:
    """Repeat `user_paths` of `controlplane.base.server_paths`, which engines cannot import."""
    home = os.path.expanduser("~")
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.join("/" if home == "~" else home, ".cache")
    host = socket.gethostname()
    if not re.fullmatch(r"[\w.-]{1,12}", host, re.ASCII):
        host = hashlib.sha256(os.fsencode(host)).hexdigest()[:12]
    return os.path.abspath(os.path.join(cache, "akv", f"server-{host}"))
