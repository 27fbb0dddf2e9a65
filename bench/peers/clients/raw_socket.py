"""A baseline that moves the same bytes over TCP and stores nothing. Run as a module, this is the server."""

from __future__ import annotations

import socket
import struct
import sys
from contextlib import suppress

from bench.peers.clients.base import CacheClient

_HEADER = struct.Struct("<?Q")  # is_put, length


def _receive(connection: socket.socket, buffer: memoryview) -> memoryview:
    received = 0
    while received < len(buffer):
        count = connection.recv_into(buffer[received:])
        if not count:
            raise ConnectionError("connection closed")
        received += count
    return buffer


def _configure(connection: socket.socket) -> None:
    """Use the options of akv's card connections. BBR's pacing would lower the baseline."""
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).startswith(b"bbr"):
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"cubic")
        except OSError:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")


class Client(CacheClient):
    def __init__(self, memory_bytes: int, host: str, port: str) -> None:
        super().__init__(memory_bytes)
        self._socket = socket.create_connection((host, int(port)), timeout=60.0)
        _configure(self._socket)

    def put(self, keys: list[str]) -> None:
        self._socket.sendall(_HEADER.pack(True, sum(map(len, self.blocks))))
        for block in self.blocks:
            self._socket.sendall(block)
        self._socket.recv(1)

    def get(self, keys: list[str]) -> None:
        self._socket.sendall(_HEADER.pack(False, sum(map(len, self.blocks))))
        for block in self.blocks:
            _receive(self._socket, block)

    def delete(self, keys: list[str]) -> None:
        pass


def _serve(memory_bytes: int, host: str, port: int) -> None:
    memory = memoryview(bytearray(b"\1") * memory_bytes)
    listener = socket.create_server((host, port))
    while True:
        with listener.accept()[0] as connection, suppress(ConnectionError):
            _configure(connection)
            while True:
                is_put, length = _HEADER.unpack(_receive(connection, memory[: _HEADER.size]))
                if is_put:
                    _receive(connection, memory[:length])
                connection.sendall(b"\0" if is_put else memory[:length])


if __name__ == "__main__":
    _serve(int(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
