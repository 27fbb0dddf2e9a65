"""The HTTP server's fast path for overload, when connections arrive faster than it can serve them normally.

Without the fast path, the kernel's accept queue would overflow and drop health probes. Handling a connection
with these functions takes about as much time as a client needs to open a connection.
"""

from __future__ import annotations

import select
import socket
import struct
from collections.abc import Iterable
from contextlib import suppress

from controlplane.base.http.messages import END_OF_HEAD, Response
from controlplane.base.http.stream import is_ready, reset_on_close

BACKLOG = 4096
OVERLOAD_BACKLOG = 512

_GLANCE_BYTES = 4096
# Extracts `tcpi_unacked` from TCP_INFO. For a listening socket, that field is the length of the accept queue.
_QUEUE_LENGTH = struct.Struct("24xI")


def is_overloaded(listener: socket.socket) -> bool:
    info = listener.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _QUEUE_LENGTH.size)
    length: int = _QUEUE_LENGTH.unpack(info)[0]
    return length > OVERLOAD_BACKLOG


def first_bytes(connection: socket.socket, flags: int = 0) -> bytes:
    """Return up to `_GLANCE_BYTES` that have already arrived, without waiting, or b"" after an error."""
    try:
        return connection.recv(_GLANCE_BYTES, flags | socket.MSG_DONTWAIT)
    except OSError:
        return b""


def requested_path(sent: bytes) -> str | None:
    """Return the path of a whole GET request, or None for anything else."""
    if not sent.startswith(b"GET ") or not sent.endswith(END_OF_HEAD):
        return None
    return sent.split(b" ", 2)[1].decode("latin-1")


def answer_all(connections: Iterable[socket.socket], response: Response) -> None:
    """Send a short response on each connection without blocking. Unsent data is discarded on close."""
    data = response.head(keep_alive=False) + response.body
    for connection in connections:
        with suppress(OSError):
            connection.send(data, socket.MSG_DONTWAIT)
            if not is_ready(connection, select.POLLOUT):
                reset_on_close(connection)
