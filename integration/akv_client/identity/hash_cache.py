"""Remembers the hashes of large files on disk, so that the processes of a node read each file only once."""

from __future__ import annotations

import fcntl
import hashlib
import os
import stat
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

_DIGEST_BYTES = 32
_SUFFIX = ".sha256"
_UNUSED_SECONDS = 30 * 24 * 3600
_LOCK_POLL_SECONDS = 0.05


def _directory() -> Path:
    """Create the cache. Whoever can write to it could make one model pass for another."""
    directory = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "akv", "file-hashes")
    if not directory.is_absolute():  # A container's user may have no home.
        raise FileNotFoundError(directory)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    status = directory.stat()
    if status.st_uid != os.geteuid() or status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise PermissionError(f"other users can write to {directory}")
    return directory


def _record(version: bytes, digest: bytes) -> bytes:
    """Append a check, which fails for an entry that is torn or belongs to another file."""
    return digest + hashlib.sha256(version + digest).digest()


def _read_digest(entry: BinaryIO, version: bytes) -> bytes | None:
    record = os.pread(entry.fileno(), 2 * _DIGEST_BYTES, 0)
    digest = record[:_DIGEST_BYTES]
    return digest if record == _record(version, digest) else None


def _wait_for_digest(entry: BinaryIO, version: bytes, timeout: float) -> bytes | None:
    """Return the entry's digest, or None once this process has the lock or has waited long enough."""
    deadline = time.monotonic() + timeout
    # A forked child keeps its parent's lock, so the digest can appear long before the lock is free.
    while (digest := _read_digest(entry, version)) is None and time.monotonic() < deadline:
        with suppress(BlockingIOError):
            fcntl.flock(entry, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return _read_digest(entry, version)
        time.sleep(_LOCK_POLL_SECONDS)
    return digest


def _remove_unused(directory: Path) -> None:
    for entry in directory.glob(f"*{_SUFFIX}"):
        if entry.stat().st_mtime < time.time() - _UNUSED_SECONDS:
            entry.unlink()


def cached_hash(version: bytes, compute: Callable[[], bytes], timeout: float) -> bytes:
    """Return a file's hash from `$XDG_CACHE_HOME/akv`, or compute and remember it.

    If the cache is unusable, as in a read-only container, every caller computes the hash.

    Args:
        version: Identifies one state of one file.
        compute: Returns the file's hash of 32 bytes. Its exceptions pass through.
        timeout: Seconds to wait for another process that is computing the same hash.
    """
    try:
        path = _directory() / f"{version.hex()}{_SUFFIX}"
        path.touch(mode=0o600)
        entry = path.open("r+b", buffering=0)
    except OSError:
        return compute()
    with entry:
        with suppress(OSError):
            if digest := _wait_for_digest(entry, version, timeout):
                return digest
        digest = compute()
        with suppress(OSError):
            os.pwrite(entry.fileno(), _record(version, digest), 0)
            _remove_unused(path.parent)
        return digest
