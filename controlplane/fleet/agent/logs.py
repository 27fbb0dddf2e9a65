"""Rotating log files, and reading them by cursor across rotations.

A cursor is `<inode>:<offset>:<checksum>`. The checksum covers the file's first bytes, because a new file may
reuse the inode of a deleted file.
"""

from __future__ import annotations

import contextlib
import os
import re
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO

LAST_OUTPUT_BYTES = 4096
LAST_OUTPUT_LINES = 40
_BLOCK = 64 * 1024

MAX_BYTES = 256 << 10
MAX_LINES = 5000
MAX_LINE_CHARACTERS = 4000
_MAX_FILES = 101
_CURSOR = re.compile(r"([0-9]{1,20}):([0-9]{1,20}):([0-9a-f]{8})", re.ASCII)
_CHECKED_BYTES = 64


class RotatingLog:
    """An append-only log file with rotation. Not thread-safe.

    Write errors never raise, so a full disk cannot stop an engine.

    Args:
        path: The current file. Older files get the suffixes `.1`, `.2` and so on.
        limit: The size in bytes at which a file is rotated. A write is never split between files.
        files: The number of files to keep, including the current one.

    Attributes:
        lost: The number of bytes that could not be written.
    """

    def __init__(self, path: Path, limit: int, files: int) -> None:
        self._path = path
        self._limit = limit
        self._files = files
        self._descriptor = -1
        self._size = 0
        self._tail = bytearray()
        self.lost = 0

    def write(self, data: bytes) -> None:
        self._tail += data
        del self._tail[:-LAST_OUTPUT_BYTES]
        try:
            self._open()
            if self._size and self._size + len(data) > self._limit:
                self._rotate()
            written = os.write(self._descriptor, data)
            self._size += written
            self.lost += len(data) - written
        except OSError:
            self.lost += len(data)
            self.close()

    def last_output(self) -> str:
        """Return the last lines from memory, at most 4 KiB."""
        lines = bytes(self._tail).decode("utf-8", "replace").splitlines()
        return "\n".join(lines[-LAST_OUTPUT_LINES:])

    def close(self) -> None:
        """Close the file; the next write opens it again."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def _open(self) -> None:
        if self._descriptor < 0:
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW
            self._descriptor = os.open(self._path, flags, 0o600)
            self._size = os.fstat(self._descriptor).st_size

    def _rotate(self) -> None:
        self.close()
        if self._files == 1:
            self._path.unlink(missing_ok=True)
        for number in range(self._files - 1, 0, -1):
            with contextlib.suppress(FileNotFoundError):
                os.replace(rotated(self._path, number - 1), rotated(self._path, number))
        self._open()


def rotated(path: Path, number: int) -> Path:
    """Return the path of a rotated file. Number 0 is the current file."""
    return path.with_name(f"{path.name}.{number}") if number else path


def drain_pipe(descriptor: int) -> Iterator[bytes]:
    """Yield the data available in a non-blocking pipe. An empty block means end of file."""
    while True:
        try:
            data = os.read(descriptor, _BLOCK)
        except BlockingIOError:
            return
        yield data
        if not data:
            return


@dataclass(frozen=True, slots=True)
class Excerpt:
    """Log lines, oldest first, and the cursor from which the next read continues."""

    lines: list[str]
    cursor: str


def read_log(path: Path, lines: int, cursor: str = "", limit: int = MAX_BYTES) -> Excerpt:
    """Read complete lines from a log and its rotated files.

    Args:
        path: The current log file.
        lines: Maximum number of lines.
        cursor: Position to continue from. If it is empty or malformed, the newest lines are returned. If its
            file has been deleted, reading resumes at the oldest remaining file.
        limit: Maximum number of bytes to read.
    """
    count = max(0, min(lines, MAX_LINES))
    match = _CURSOR.fullmatch(cursor)
    files = _open_all(path)
    try:
        if match is None:
            return _read_tail(files, count, limit)
        return _read_after(files, int(match[1]), int(match[2]), match[3], count, limit)
    finally:
        for file in files:
            file.close()


def _open_all(path: Path) -> list[IO[bytes]]:
    """Open all files, oldest first, so that a concurrent rotation cannot affect the read."""
    files: list[IO[bytes]] = []
    for number in range(_MAX_FILES):
        try:
            flags = os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK
            files.append(open(os.open(rotated(path, number), flags), "rb", buffering=0))  # noqa: SIM115
        except OSError:
            break
    return files[::-1]


def _read_tail(files: list[IO[bytes]], count: int, limit: int) -> Excerpt:
    data = b""
    for file in reversed(files):
        size = os.fstat(file.fileno()).st_size
        file.seek(max(0, size - (limit - len(data))))
        data = file.read(limit - len(data)) + data
        if len(data) >= limit or data.count(b"\n") > count:
            break
    complete, _, rest = data.rpartition(b"\n")
    lines = _decode_lines(complete) if complete else []
    return Excerpt(lines[len(lines) - min(count, len(lines)) :], _end_cursor(files, len(rest)))


def _end_cursor(files: list[IO[bytes]], unfinished: int) -> str:
    return _cursor(files[-1], max(0, files[-1].tell() - unfinished)) if files else ""


def _cursor(file: IO[bytes], offset: int) -> str:
    return f"{os.fstat(file.fileno()).st_ino}:{offset}:{_checksum(file, offset)}"


def _checksum(file: IO[bytes], offset: int) -> str:
    """Checksum the first bytes of the file, up to `offset`."""
    head = os.pread(file.fileno(), min(offset, _CHECKED_BYTES), 0)
    return f"{zlib.crc32(head):08x}"


def _read_after(
    files: list[IO[bytes]], inode: int, offset: int, checksum: str, count: int, limit: int
) -> Excerpt:
    matches = [
        number
        for number, file in enumerate(files)
        if os.fstat(file.fileno()).st_ino == inode and _checksum(file, offset) == checksum
    ]
    start, file_offset = (matches[0], offset) if matches else (0, 0)
    lines: list[str] = []
    position = f"{inode}:{offset}:{checksum}"
    for number, file in enumerate(files[start:], start):
        file.seek(file_offset)
        data = file.read(limit)
        last = number == len(files) - 1
        taken, used = _split_lines(data, count - len(lines), complete_only=last or len(data) == limit)
        lines += taken
        limit -= used
        position = _cursor(file, file_offset + used)
        file_offset = 0
        if used < len(data) or limit <= 0 or len(lines) >= count:
            break
    return Excerpt(lines, position)


def _split_lines(data: bytes, count: int, *, complete_only: bool) -> tuple[list[str], int]:
    """Return up to `count` lines and the number of bytes consumed."""
    pieces = data.splitlines(keepends=True)[:count]
    if pieces and complete_only and not pieces[-1].endswith(b"\n"):
        unfinished = pieces.pop()
        if not pieces and len(unfinished) >= MAX_BYTES:  # return an overlong line in pieces
            pieces.append(unfinished)
    return _decode_lines(b"".join(pieces)), sum(map(len, pieces))


def _decode_lines(data: bytes) -> list[str]:
    return [line[:MAX_LINE_CHARACTERS] for line in data.decode("utf-8", "replace").splitlines()]
