"""Hashes the files that an engine has loaded, and proves that the files have not changed since the load."""

from __future__ import annotations

import hashlib
import os
import time
from collections import ChainMap
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

from akv_client.identity.background import run_in_background
from akv_client.identity.keys import fingerprint

_READ_BYTES = 4 << 20
_SAMPLE_BYTES = 4096
_MAX_THREADS = 8
# The tick of a file system's clock. A snapshot waits for the next tick, because a second write within the
# same tick would not change the file's ctime.
_TICK_SECONDS = 0.02
_COARSE_TICK_SECONDS = 2  # The tick of a file system whose timestamps are whole seconds.

_State = tuple[bytes, bytes]


def hash_file(path: Path, expected: _State | None = None) -> bytes:
    """Return a file's SHA-256.

    Raises:
        OSError: The file is unreadable, or has changed since `_state` returned `expected`.
    """
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while data := file.read(_READ_BYTES):
            digest.update(data)
        # Check the open file, because the path may have pointed to a different file temporarily.
        if expected and _state(file) != expected:
            raise OSError(f"{path} has changed since the snapshot")
    return digest.digest()


def _hash_all(files: Iterable[tuple[Path, _State]]) -> dict[Path, bytes]:
    return {path: hash_file(path, state) for path, state in files}


def _state(file: BinaryIO) -> _State:
    """Return two digests: of the file's size and sampled pages, and of the file's inode and times."""
    status = os.fstat(file.fileno())
    offsets = (0, status.st_size // 2, max(0, status.st_size - _SAMPLE_BYTES))
    samples = [os.pread(file.fileno(), _SAMPLE_BYTES, offset) for offset in offsets]
    metadata = [status.st_ino, status.st_mtime_ns, status.st_ctime_ns]
    return fingerprint([status.st_size, samples]), fingerprint(metadata)


def _read_state(path: Path) -> _State:
    with path.open("rb") as file:  # Unlike `stat`, `open` makes an NFS client query its server.
        return _state(file)


def _seconds_until_tick(path: Path) -> float:
    ctime_ns = path.stat().st_ctime_ns
    tick = _TICK_SECONDS if ctime_ns % 10**9 else _COARSE_TICK_SECONDS
    age = max(0.0, time.time() - ctime_ns / 1e9)  # A file server's clock may be ahead.
    return max(0.0, tick - age)


class FileSnapshot:
    """The state of some files. Take a snapshot before the load, and call `confirm` after the load.

    `digest` is then the hash of the bytes that the engine read, however much later it is computed. If a file
    has just been written, taking the snapshot waits for one tick of the file system's clock. With `flush`,
    taking the snapshot also waits for write-back, because a write to a mapped page that is already dirty does
    not update the file's timestamps.

    Attributes:
        size: The total size of the files, in bytes.
        sample: Digest of the files' sizes and a few of their pages. It is equal for all copies of the files.
        version: Digest that changes with any file's content or metadata. It is comparable only within a node.
    """

    def __init__(self, paths: Iterable[str | Path], *, flush: bool = False) -> None:
        self.paths = sorted({Path(path).absolute() for path in paths})
        self.size = 0
        self._states: list[_State] = []  # Empty once a file is unreadable or has changed.
        for path in self.paths if flush else ():
            with suppress(OSError), path.open("rb") as file:
                os.fdatasync(file)
        with suppress(OSError):
            self.size = sum(path.stat().st_size for path in self.paths)
            self._states = list(map(_read_state, self.paths))
            time.sleep(max(map(_seconds_until_tick, self.paths), default=0))
        self.sample = fingerprint([sample for sample, _ in self._states])
        self.version = fingerprint(self._states)

    def confirm(self) -> bool:
        """Return True if the snapshot is not empty, and no call so far has detected a change to its files."""
        with suppress(OSError):
            if self._states and list(map(_read_state, self.paths)) == self._states:
                return True
        self._states = []
        return False

    def digest(self) -> bytes | None:
        """Hash the content of all files, ordered by path. Return None if a file is unreadable or changed."""
        if not self.confirm():
            return None
        files = list(zip(self.paths, self._states, strict=True))
        threads = min(_MAX_THREADS, len(os.sched_getaffinity(0)), len(self.paths))
        shares = [run_in_background(partial(_hash_all, files[i::threads])) for i in range(threads)]
        with suppress(OSError):
            hashes = ChainMap(*(share.result() for share in shares))
            return fingerprint([hashes[path] for path in self.paths]) if self.confirm() else None
        return None
