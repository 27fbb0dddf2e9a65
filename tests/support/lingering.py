"""Descriptors whose close blocks, which a hostile peer can pass over a Unix socket."""

from __future__ import annotations

import socket
import struct
from contextlib import ExitStack, suppress


def lingering_socket(stack: ExitStack) -> socket.socket:
    """Return a TCP socket with unsent data, whose last close() takes an hour. `stack` owns its peer."""
    server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
    sender = socket.socket()
    sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
    sender.connect(server.getsockname())
    sender.setblocking(False)
    with suppress(BlockingIOError):
        while True:
            sender.send(bytes(65536))
    sender.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 3600))
    return sender


def give_away(connection: socket.socket, data: bytes, files: list[socket.socket], flags: int = 0) -> None:
    """Pass descriptors and close them here, so that the receiver holds the last references."""
    rights = struct.pack(f"{len(files)}i", *(file.fileno() for file in files))
    connection.sendmsg([data], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, rights)], flags)
    for file in files:
        file.close()
