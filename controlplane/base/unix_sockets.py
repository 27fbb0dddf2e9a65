"""Addresses of Unix sockets for gRPC, and the processes behind such sockets."""

from __future__ import annotations

import os
import re
import socket
import struct
from functools import cache

_CREDENTIALS = struct.Struct("iII")  # struct ucred: pid, uid, gid


def unix_target(path: str) -> str:
    """Return the gRPC address of a Unix socket. gRPC parses it as a URI, so `#`, `?` and `%` need escapes."""
    directory, name = os.path.split(path)
    # A comma cannot be escaped: gRPC unescapes an address before splitting it at commas.
    if "," in directory and os.path.isdir(directory):
        path = f"/proc/self/fd/{_lasting_descriptor(directory)}/{name}"
    escaped = re.sub("[#?%]", lambda match: f"%{ord(match[0]):02X}", path)
    # In a URI, two leading slashes would make the first directory a host name.
    return "unix:" + re.sub("^/+", "/", escaped)


def peer_process(connection: socket.socket) -> tuple[int, int]:
    """Return the PID and the user of a connection's other end. The PID is 0 in another PID namespace."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    pid, uid, _ = _CREDENTIALS.unpack(credentials)
    return pid, uid


@cache
def _lasting_descriptor(directory: str) -> int:
    return os.open(directory, os.O_PATH)
