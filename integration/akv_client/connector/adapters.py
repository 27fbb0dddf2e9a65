"""Identifies LoRA adapters, which an engine loads at times that its connector does not learn."""

from __future__ import annotations

import logging
import os
from collections.abc import Collection, Iterator
from pathlib import Path

from akv_client.connector.keys import fingerprint
from akv_client.connector.model_files import file_versions, hash_files


def _placement_times_ns(path: Path) -> Iterator[int]:
    """Yield the times at which the symbolic links and renamed directories that lead to a path were placed."""
    for step in (path, *path.parents):
        stat = step.lstat()
        if step.is_symlink():
            yield stat.st_ctime_ns
            yield from _placement_times_ns(step.parent / step.readlink())
        elif stat.st_ctime_ns > stat.st_mtime_ns:  # A rename. A new entry, as in /tmp, sets both times.
            yield stat.st_ctime_ns


def _last_change_ns(directory: Path, files: Collection[Path]) -> int:
    """Return when the files were last written, or put in place by a rename or a symbolic link."""
    written = [path.stat().st_ctime_ns for path in (directory, *files)]
    placed = [time_ns for file in files for time_ns in _placement_times_ns(file)]
    return max(written + placed)


class AdapterFingerprints:
    """Fingerprints of local adapters, computed once per path. Not thread-safe.

    Args:
        started_ns: A `time.time_ns()` from before the engine loaded any adapter.
        logger: A logger whose output the engine prints.
    """

    def __init__(self, started_ns: int, logger: logging.Logger) -> None:
        self._started_ns = started_ns
        self._logger = logger
        self._known: dict[str, tuple[object, bytes]] = {}

    def get(self, path: str) -> bytes | None:
        """Return an adapter's fingerprint. The first call for a path blocks while it hashes the files.

        Returns:
            The hash of its files, if they are older than the engine. Newer files may have replaced those that
            the engine loaded, so they get a random fingerprint, which no other engine shares. None if there
            are no readable local files, or if they changed after the first call.
        """
        directory = Path(os.path.expanduser(path))
        try:
            files = {file.name: file for file in directory.glob("adapter_*") if file.is_file()}
            if not files:
                return None
            versions = file_versions(files)
            if path not in self._known:
                self._known[path] = versions, self._identify(directory, files)
        except OSError:
            return None
        first_versions, digest = self._known[path]
        return digest if versions == first_versions else None

    def _identify(self, directory: Path, files: dict[str, Path]) -> bytes:
        digest = fingerprint(hash_files(files))
        if _last_change_ns(directory, files.values()) < self._started_ns:
            return digest
        self._logger.warning(
            "akv: LoRA adapter %s is newer than this engine, so no other shares its blocks", directory
        )
        return os.urandom(len(digest))
