"""Two ways to move a prompt's bytes without akv. Both use direct I/O, and neither syncs its writes."""

from __future__ import annotations

import ctypes
import os
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from itertools import cycle
from pathlib import Path
from typing import NamedTuple

from bench.restore.worker import VALUE_BYTES, split
from bench.results import require
from dataplane import _native

_PIECE_BYTES = 5 << 20
_CARD_BUFFERS = 4
_ENGINE_BUFFERS = 32


class _Piece(NamedTuple):
    """A part of the file, and its buffer at each end of the connection."""

    offset: int
    engine: memoryview
    card: memoryview


class BareLoop:
    """Only the unavoidable work of each path, on two threads: the I/O, and one CRC-32C of every byte.

    Args:
        stack: Closes the file, the connection and the threads.
        path: The file to create. Call `write_locally` before the first read.
        memory: Page-aligned memory for the buffers.
        size: The bytes of one transfer.
    """

    def __init__(self, stack: ExitStack, path: Path, memory: memoryview, size: int) -> None:
        buffers = split(memory, _PIECE_BYTES)
        offsets = range(0, size, _PIECE_BYTES)
        self._pieces = list(
            map(_Piece, offsets, cycle(buffers[:_ENGINE_BUFFERS]), cycle(buffers[-_CARD_BUFFERS:]))
        )
        # The lookup also searches the extension's dependencies, and so finds the ISA-L that akv uses.
        self._crc32c = ctypes.CDLL(_native.__file__).crc32_iscsi
        self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_DIRECT)
        stack.callback(os.close, self._file)
        self._sender, self._receiver = map(stack.enter_context, _connect())
        self._threads = stack.enter_context(ThreadPoolExecutor(2))
        # If one thread fails, the shutdown ends the other thread's wait for the connection.
        stack.callback(self._sender.shutdown, socket.SHUT_RDWR)

    def read_locally(self) -> None:
        def read(pieces: list[_Piece]) -> None:
            for piece in pieces:
                _require_whole(os.preadv(self._file, [piece.engine], piece.offset))
                self._checksum(piece.engine)

        self._run(lambda: read(self._pieces[::2]), lambda: read(self._pieces[1::2]))

    def read_over_tcp(self) -> None:
        def card() -> None:
            for piece in self._pieces:
                _require_whole(os.preadv(self._file, [piece.card], piece.offset))
                self._sender.sendall(piece.card)

        def gateway() -> None:
            for piece in self._pieces:
                self._receive(piece.engine)
                self._checksum(piece.engine)

        self._run(card, gateway)

    def write_locally(self) -> None:
        def write(pieces: list[_Piece]) -> None:
            for piece in pieces:
                self._checksum(piece.engine)
                _require_whole(os.pwrite(self._file, piece.engine, piece.offset))

        self._run(lambda: write(self._pieces[::2]), lambda: write(self._pieces[1::2]))

    def write_over_tcp(self) -> None:
        def card() -> None:
            for piece in self._pieces:
                self._receive(piece.card)
                _require_whole(os.pwrite(self._file, piece.card, piece.offset))

        def gateway() -> None:
            for piece in self._pieces:
                self._checksum(piece.engine)
                self._sender.sendall(piece.engine)

        self._run(card, gateway)

    def flush_drive(self) -> None:
        os.fdatasync(self._file)

    def _run(self, *tasks: Callable[[], None]) -> None:
        for future in as_completed(map(self._threads.submit, tasks)):
            future.result()

    def _receive(self, buffer: memoryview) -> None:
        _require_whole(self._receiver.recv_into(buffer, len(buffer), socket.MSG_WAITALL))

    def _checksum(self, buffer: memoryview) -> None:
        self._crc32c(ctypes.byref(ctypes.c_char.from_buffer(buffer)), len(buffer), 0)


def _require_whole(transferred: int) -> None:
    require(transferred == _PIECE_BYTES, "a transfer of the bare loop ended early")


def _connect() -> tuple[socket.socket, socket.socket]:
    """Return both ends of a loopback connection. Like akv's connections, it avoids the pacing of BBR."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        sender = socket.socket()
        for end in (listener, sender):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
        sender.connect(listener.getsockname())
        return sender, listener.accept()[0]


class PlainFiles:
    """One file per value, read or written in turn on one thread, as in a job of vLLM's filesystem tier."""

    def __init__(self, folder: Path, memory: memoryview, size: int) -> None:
        paths = (folder / f"{number}.bin" for number in range(size // VALUE_BYTES))
        self._values = dict(zip(paths, cycle(split(memory, VALUE_BYTES))))

    def store(self) -> None:
        """Create the files, which must not exist."""
        self._transfer(os.writev, os.O_WRONLY | os.O_CREAT | os.O_EXCL)

    def read(self) -> None:
        self._transfer(os.readv, os.O_RDONLY)

    def delete(self) -> None:
        for path in self._values:
            path.unlink()

    def _transfer(self, call: Callable[[int, list[memoryview]], int], flags: int) -> None:
        for path, value in self._values.items():
            descriptor = os.open(path, flags | os.O_DIRECT)
            try:
                require(call(descriptor, [value]) == len(value), f"a transfer of {path} ended early")
            finally:
                os.close(descriptor)
