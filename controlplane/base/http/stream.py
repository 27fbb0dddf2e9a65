"""A byte stream on an accepted socket, with optional TLS.

asyncio's transports use too much memory in a flood: they read ahead, buffer unsent output, and allocate 256
KiB for each TLS connection. This stream reads only on demand, and calls `on_wait` before each wait for the
peer.
"""

from __future__ import annotations

import asyncio
import select
import socket
import ssl
import struct
from collections.abc import Callable
from functools import partial
from typing import TypeVar

T = TypeVar("T")

_CHUNK_BYTES = 16 << 10
_TLS_HANDSHAKE = 22
_TLS_RECORD_HEADER_BYTES = 5
_TLS_MESSAGE_HEADER_BYTES = 4


class Stream:
    """Wraps a non-blocking socket. Methods raise OSError on failure and on EOF.

    Attributes:
        allowance: Bytes that the peer may still send, including TLS overhead.
    """

    def __init__(self, connection: socket.socket, allowance: int, on_wait: Callable[[], None]) -> None:
        self.allowance = allowance
        self._socket = connection
        self._on_wait = on_wait
        self._buffer = bytearray()
        self._tls: ssl.SSLObject | None = None
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()

    @property
    def authenticated(self) -> bool:
        """True if the peer has a verified certificate."""
        return self._tls is not None and self._tls.context.verify_mode == ssl.CERT_REQUIRED

    async def fill(self) -> None:
        """Wait for more input."""
        if self._tls is None:
            self._buffer += await self._receive()
        elif data := await self._run_tls(partial(self._tls.read, _CHUNK_BYTES)):
            self._buffer += data
        else:
            raise ConnectionAbortedError("the peer ended the TLS session")

    async def read(self, size: int) -> bytes:
        while len(self._buffer) < size:
            await self.fill()
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        return data

    async def read_until(self, end: bytes, limit: int) -> bytes | None:
        """Read up to and including `end`, or return None if it is not within `limit` bytes."""
        while (position := self._buffer.find(end, 0, limit)) < 0:
            if len(self._buffer) >= limit:
                return None
            await self.fill()
        return await self.read(position + len(end))

    async def discard_input(self) -> None:
        """Shut down the sending side, and discard input until EOF or a failure raises OSError.

        Closing a socket that has unread input would reset the connection.
        """
        self._buffer.clear()
        self._socket.shutdown(socket.SHUT_WR)
        while True:
            await self._receive()

    async def read_client_hello(self) -> None:
        """Read the complete TLS ClientHello and check its size before passing it to OpenSSL.

        OpenSSL would otherwise allocate a buffer of whatever size the message's header announces.
        """
        header = await self.read(_TLS_RECORD_HEADER_BYTES)
        size = int.from_bytes(header[3:])
        if header[0] != _TLS_HANDSHAKE or size > _CHUNK_BYTES:
            raise ConnectionAbortedError("not a TLS handshake")
        message = await self.read(size)
        if _TLS_MESSAGE_HEADER_BYTES + int.from_bytes(message[1:_TLS_MESSAGE_HEADER_BYTES]) != size:
            raise ConnectionAbortedError("the ClientHello is not one TLS record")
        self._incoming.write(header + message + self._buffer)
        self._buffer.clear()

    async def start_tls(self, context: ssl.SSLContext) -> None:
        """Complete the handshake after `read_client_hello`."""
        tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        try:
            await self._run_tls(tls.do_handshake)
        except ssl.SSLError:
            await self._send(self._outgoing.read())  # Send the TLS alert, which has the cause of the failure.
            raise
        self._tls = tls

    async def write(self, data: bytes) -> None:
        """Send `data`. If TCP_NOTSENT_LOWAT is 1, also wait until the kernel has transmitted every byte."""
        for start in range(0, len(data), _CHUNK_BYTES):
            chunk = data[start : start + _CHUNK_BYTES]
            if self._tls is not None:
                self._tls.write(chunk)
                chunk = self._outgoing.read()
            await self._send(chunk)

    async def _run_tls(self, operation: Callable[[], T]) -> T:
        while True:
            try:
                return operation()
            except ssl.SSLWantReadError:
                await self._send(self._outgoing.read())
                self._incoming.write(await self._receive())

    async def _receive(self) -> bytes:
        await self._wait(select.POLLIN)
        data = self._socket.recv(_CHUNK_BYTES)
        self.allowance -= len(data)
        if not data or self.allowance < 0:
            raise ConnectionAbortedError("the peer closed the connection or sent too much")
        return data

    async def _send(self, data: bytes) -> None:
        while data:
            data = data[self._socket.send(data) :]
            await self._wait(select.POLLOUT)

    async def _wait(self, event: int) -> None:
        while not is_ready(self._socket, event):
            self._on_wait()
            await wait_ready(self._socket, event)


def looks_like_client_hello(data: bytes) -> bool:
    """Return True for exactly one TLS handshake record."""
    size = int.from_bytes(data[3:_TLS_RECORD_HEADER_BYTES])
    return len(data) == _TLS_RECORD_HEADER_BYTES + size and data[0] == _TLS_HANDSHAKE


def reset_on_close(connection: socket.socket) -> None:
    """Make the kernel drop unsent data when the socket is closed."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def is_ready(connection: socket.socket, event: int) -> bool:
    poller = select.poll()
    poller.register(connection, event)
    return bool(poller.poll(0))


async def wait_ready(connection: socket.socket, event: int) -> None:
    """Wait for `select.POLLIN` or `select.POLLOUT`. Yields to other tasks even if the socket is ready."""
    loop = asyncio.get_running_loop()
    add = loop.add_reader if event == select.POLLIN else loop.add_writer
    remove = loop.remove_reader if event == select.POLLIN else loop.remove_writer
    ready = asyncio.Event()
    add(connection.fileno(), ready.set)
    try:
        await ready.wait()
    finally:
        remove(connection.fileno())
