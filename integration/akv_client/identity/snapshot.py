"""Hashes the files that an engine has loaded, and proves that they are still those."""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import BinaryIO

from akv_client.identity.background import run_in_background
from akv_client.identity.hash_cache import cached_hash
from akv_client.identity.keys import fingerprint

_READ_BYTES = 4 << 20
_SAMPLE_BYTES = 4096
_MAX_THREADS = 8
# A file can change again without a new ctime until its file system's clock ticks.
_TICK_SECONDS = 0.02
_COARSE_TICK_SECONDS = 2  # If its times are whole seconds.
# Reproducible images give all of their files a time in 1970 or 1980, which tells no versions apart.
_EARLIEST_REAL_TIME = 1e9
# Another process that hashes a file more slowly than this is taken to hang.
_MIN_BYTES_PER_SECOND = 10 << 20


class FilesChangedError(OSError):
    """A file was written or replaced after its snapshot."""


def _version(file: BinaryIO) -> bytes:
    """Identify a file's state. The samples are for images and object stores, whose times can be constant."""
    status = os.fstat(file.fileno())
    offsets = (0, status.st_size // 2, max(0, status.st_size - _SAMPLE_BYTES))
    samples = [os.pread(file.fileno(), _SAMPLE_BYTES, offset) for offset in offsets]
    return fingerprint([status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns, samples])


def _read_version(path: Path) -> bytes:
    with path.open("rb") as file:  # Unlike `stat`, this makes an NFS client ask its server.
        return _version(file)


def _seconds_until_tick(path: Path) -> float:
    ctime_ns = path.stat().st_ctime_ns
    tick = _TICK_SECONDS if ctime_ns % 10**9 else _COARSE_TICK_SECONDS
    age = max(0.0, time.time() - ctime_ns / 1e9)  # A file server's clock may be ahead.
    return max(0.0, tick - age)


def _hash_file(path: Path, version: bytes) -> bytes:
    with path.open("rb") as file:

        def check_unchanged() -> None:
            if _version(file) != version:
                raise FilesChangedError(f"{path} has changed since it was loaded")

        def read() -> bytes:
            digest = hashlib.sha256()
            while data := file.read(_READ_BYTES):
                digest.update(data)
            check_unchanged()
            return digest.digest()

        check_unchanged()
        status = os.fstat(file.fileno())
        if status.st_size <= _READ_BYTES or status.st_ctime < _EARLIEST_REAL_TIME:
            return read()
        return cached_hash(version, read, timeout=status.st_size / _MIN_BYTES_PER_SECOND)


def _hash_files(files: Sequence[tuple[Path, bytes]]) -> dict[Path, bytes]:
    return {path: _hash_file(path, version) for path, version in files}


class FileSnapshot:
    """The state of some files. Take it before the engine reads them, and `confirm` it afterwards.

    `digest` is then the hash of the bytes that the engine read, however much later it is computed. If a file
    has just been written, taking the snapshot waits for one tick of the file system's clock.

    Attributes:
        version: Changes with any of the files. It is known at once, but means nothing on another node.

    Raises:
        OSError: A file cannot be read.
    """

    def __init__(self, paths: Iterable[str | Path]) -> None:
        ordered = sorted({Path(path).absolute() for path in paths})
        self._files = [(path, _read_version(path)) for path in ordered]
        self.version = fingerprint([version for _, version in self._files])
        time.sleep(max(map(_seconds_until_tick, ordered), default=0))

    def confirm(self) -> None:
        """Check that the paths still lead to the same, unchanged files.

        Raises:
            OSError: A file has changed or is gone.
        """
        for path, version in self._files:
            if _read_version(path) != version:
                raise FilesChangedError(f"{path} changed while it was loaded")

    def digest(self) -> bytes:
        """Hash the files' content in the order of their paths, which do not count themselves.

        It blocks while it reads the files that no process of this node has hashed yet. Sampling would miss a
        fine-tune of a few rows.

        Returns:
            32 bytes.

        Raises:
            OSError: A file has changed since the snapshot, or cannot be read.
        """
        threads = min(_MAX_THREADS, len(os.sched_getaffinity(0)), len(self._files))
        shares = [self._files[thread::threads] for thread in range(threads)]
        hashes: dict[Path, bytes] = {}
        for future in [run_in_background(partial(_hash_files, share)) for share in shares]:
            hashes |= future.result()
        return fingerprint([hashes[path] for path, _ in self._files])
