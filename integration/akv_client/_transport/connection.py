"""A non-blocking socket that carries frames and file descriptors."""

from __future__ import annotations

import errno
import os
import socket
from array import array
from collections import deque
from collections.abc import Iterator

from akv_client._memory.buffers import scratch_buffer
from akv_client._protocol import wire
from akv_client.errors import ProtocolError

_RECEIVE_BYTES = 64 << 10
_UNIX_SEND_BUFFER_BYTES = 4 << 20
_MAX_HELLO_FDS = 2


class Connection:
    """Starts to connect on construction. After an OSError or ProtocolError it must be closed.

    Attributes:
        outbox: Unsent data, each part with the descriptor to attach to its first byte.
        received_fds: Descriptors that arrived during the handshake. They are closed unless removed.
    """

    def __init__(self, address: str | tuple[str, int]) -> None:
        self.outbox: deque[tuple[bytes | memoryview, int | None]] = deque()
        self.received_fds: list[int] = []
        self._handshaking = True
        self._max_body = wire.MAX_HELLO_BYTES
        self._buffer = self._default_buffer = scratch_buffer(_RECEIVE_BYTES)
        self._filled = 0
        if isinstance(address, str):
            self.socket = socket.socket(socket.AF_UNIX)
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _UNIX_SEND_BUFFER_BYTES)
        else:
            self.socket = socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.setblocking(False)
        try:
            self.socket.connect(address)
        except OSError as error:
            if error.errno != errno.EINPROGRESS:
                self.socket.close()
                raise

    def finish_handshake(self, max_body: int) -> None:
        self._handshaking = False
        self._max_body = max_body
        self._close_received_fds()

    def close(self) -> None:
        self.socket.close()
        self.outbox.clear()
        self._close_received_fds()

    def queue(self, data: bytes | memoryview, fd: int | None = None) -> None:
        self.outbox.append((data, fd))

    def flush(self) -> None:
        """Send as much of the outbox as the socket accepts."""
        while self.outbox:
            data, fd = self.outbox[0]
            rights = [] if fd is None else [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", [fd]))]
            try:
                sent = self.socket.sendmsg([data], rights, socket.MSG_NOSIGNAL)
            except BlockingIOError:
                return
            if sent < len(data):
                self.outbox[0] = (memoryview(data)[sent:], None)
                return
            self.outbox.popleft()

    def receive(self) -> Iterator[wire.Reply]:
        """Read once and yield the complete frames. A body is valid only until the iterator advances.

        Raises:
            OSError: The connection failed or was closed.
            ProtocolError: A frame header is invalid.
        """
        buffer = self._buffer
        try:
            received = self._read_into(buffer[self._filled :])
        except BlockingIOError:
            return
        if not received:
            raise ConnectionResetError("connection closed by the gateway")
        start, end, needed = 0, self._filled + received, 0
        while end - start >= wire.HEADER.size:
            magic, length, opcode, status, count, request_id, _, _ = wire.HEADER.unpack_from(buffer, start)
            if magic != wire.MAGIC or length > self._max_body:
                raise ProtocolError(f"invalid frame header: magic {magic!r}, body of {length} bytes")
            body = start + wire.HEADER.size
            if body + length > end:
                needed = wire.HEADER.size + length
                break
            start = body + length
            yield wire.Reply(opcode, status, count, request_id, buffer[body:start])
        self._filled = end - start
        if start or needed > len(buffer):
            self._buffer = scratch_buffer(needed) if needed > _RECEIVE_BYTES else self._default_buffer
            self._buffer[: self._filled] = buffer[start:end]

    def _read_into(self, buffer: memoryview) -> int:
        if not self._handshaking:
            return self.socket.recv_into(buffer)
        space = socket.CMSG_SPACE(array("i").itemsize * (_MAX_HELLO_FDS + 1))
        received, ancillary, flags, _ = self.socket.recvmsg_into([buffer], space, socket.MSG_CMSG_CLOEXEC)
        for level, kind, data in ancillary:
            if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                self.received_fds.extend(array("i", data))
        if len(self.received_fds) > _MAX_HELLO_FDS:
            raise ProtocolError("HELLO reply carries too many descriptors")
        if flags & socket.MSG_CTRUNC:  # The kernel drops descriptors that exceed RLIMIT_NOFILE.
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return received

    def _close_received_fds(self) -> None:
        while self.received_fds:
            os.close(self.received_fds.pop())
