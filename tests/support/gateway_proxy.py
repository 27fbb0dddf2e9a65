"""A Unix-socket proxy that delays, corrupts or drops the replies of a real gateway."""

from __future__ import annotations

import contextlib
import os
import socket
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Self

from akv_client._protocol import wire

_HEADER_FIELDS = ("magic", "length", "opcode", "status", "count", "request_id", "timeout_ms", "prefix_count")


def patch_frame(frame: bytes, body: bytes | None = None, **changes: int | bytes) -> bytes:
    """Replace a frame's body or header fields."""
    body = frame[wire.HEADER.size :] if body is None else body
    fields = dict(zip(_HEADER_FIELDS, wire.HEADER.unpack_from(frame), strict=True))
    return wire.HEADER.pack(*(fields | {"length": len(body)} | changes).values()) + body


def read_frame(source: socket.socket) -> tuple[int, bytes, list[int]]:
    """Return the next frame's opcode, bytes and descriptors. Raises ConnectionError at end of stream."""
    frame, fds, size, opcode = b"", [], wire.HEADER.size, 0
    while len(frame) < size:
        data, received, _, _ = socket.recv_fds(source, size - len(frame), 4)
        if not data:
            raise ConnectionResetError
        frame += data
        fds += received
        if len(frame) == wire.HEADER.size:
            _, length, opcode, *_ = wire.HEADER.unpack(frame)
            size += length
    return opcode, frame, fds


def _signals_of_a_dead_gateway(fence: int) -> list[int]:
    """Return a pidfd that has fired, a release socket at its end of file, and a copy of `fence`."""
    release_socket, peer = socket.socketpair()
    peer.close()
    return [os.eventfd(1), release_socket.detach(), os.dup(fence)]


def _send_at(due: float, destination: socket.socket, frame: bytes, fds: list[int]) -> None:
    time.sleep(max(0.0, due - time.monotonic()))
    with contextlib.suppress(OSError):
        destination.sendall(frame[socket.send_fds(destination, [frame], fds) :])
    for fd in fds:
        os.close(fd)


class GatewayProxy:
    """Forwards frames and descriptors between clients of `path` and the gateway.

    Args:
        delay: Seconds by which each reply is late. The delays of concurrent requests overlap.

    Attributes:
        rewrites: By request opcode, a function that is applied to the next such reply only.
        transcript: The opcode and bytes of every frame so far, in both directions.
    """

    def __init__(self, path: Path, gateway: Path, delay: float = 0.0) -> None:
        self.path = path
        self._delay = delay
        self.rewrites: dict[int, Callable[[bytes], bytes]] = {}
        self._fence: int | None = None
        self.transcript: list[tuple[int, bytes]] = []
        self._gateway = gateway
        self._listener = socket.create_server(str(path), family=socket.AF_UNIX)
        threading.Thread(target=self._accept, daemon=True).start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def frames(self, opcode: int) -> list[bytes]:
        return [frame for seen, frame in self.transcript if seen == opcode]

    @contextlib.contextmanager
    def open_fence(self) -> Iterator[None]:
        """Make sessions that begin in this context keep their buffers after a disconnect, until it exits.

        The client sees a gateway that has died while a hung drive may still write to those buffers.
        """
        self._fence, write_end = os.pipe()
        try:
            yield
        finally:
            read_end, self._fence = self._fence, None
            os.close(read_end)
            os.close(write_end)

    def lose_session_at(self, opcode: int) -> None:
        """Corrupt the next reply with this opcode, so that the client drops its session without the reply."""
        self.rewrites[opcode] = lambda frame: patch_frame(frame, magic=b"XXXX")

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=(self._listener.accept()[0],), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with client, socket.socket(socket.AF_UNIX) as gateway, contextlib.suppress(OSError):
            gateway.connect(str(self._gateway))
            replies = threading.Thread(target=self._forward, args=(gateway, client), daemon=True)
            replies.start()
            self._forward(client, gateway)
            replies.join()

    def _forward(self, source: socket.socket, destination: socket.socket) -> None:
        with contextlib.suppress(OSError), ThreadPoolExecutor(1) as sender:
            while True:
                opcode, frame, fds = read_frame(source)
                self.transcript.append((opcode, frame))
                frame = self.rewrites.pop(opcode ^ wire.REPLY, bytes)(frame)
                if opcode == wire.HELLO | wire.REPLY and self._fence is not None:
                    for fd in fds[-3:]:
                        os.close(fd)
                    fds[-3:] = _signals_of_a_dead_gateway(self._fence)
                delay = self._delay if opcode & wire.REPLY else 0.0
                sender.submit(_send_at, time.monotonic() + delay, destination, frame, fds)
        with contextlib.suppress(OSError):
            destination.shutdown(socket.SHUT_RDWR)


@contextlib.contextmanager
def slow_gateway(directory: Path) -> Iterator[dict[str, object]]:
    """Yield the options of a connector to which the gateway in `directory` answers 0.25 s late."""
    with (
        tempfile.TemporaryDirectory(prefix="akv-test-") as folder,
        GatewayProxy(Path(folder, "slow.sock"), directory / "gateway.sock", delay=0.25) as proxy,
    ):
        # The default `lookup_timeout` would leave a busy machine little time beyond the delay.
        yield {"socket": str(proxy.path), "lookup_timeout": 10}
