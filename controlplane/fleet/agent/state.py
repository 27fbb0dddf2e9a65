"""The agent's state directory, its lock, and the incarnation number, which increases at each start."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from controlplane.base.disk_errors import is_disk_error, is_full, write_failure
from controlplane.base.files import ForeignDataError, claim_directory, try_lock
from controlplane.base.logging import get_logger
from controlplane.fleet.agent.files import DocumentError, read_document, write_document

LOCK, FILE = "agent.lock", "incarnation.json"

log = get_logger("agent")


class StateError(Exception):
    """The state directory is unusable or locked."""


@dataclass(frozen=True, slots=True)
class _Incarnation:
    incarnation: int


class AgentState:
    """Context manager that holds an exclusive lock on the state directory.

    Raises:
        StateError: The directory is unusable, holds foreign data, or is locked by another agent.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            claim_directory(path, "state_dir")
            lock = try_lock(path / LOCK)
        except ForeignDataError as error:
            raise StateError(str(error)) from error
        except OSError as error:
            if is_disk_error(error):
                raise StateError(f"state_dir: {write_failure(path, error)}") from error
            raise StateError(
                f"state_dir: {path} can't be used: {error.strerror}; change state_dir"
            ) from error
        if lock is None:
            raise StateError(
                f"state_dir: another akv-agent is using {path}; stop it, or choose another state_dir"
            )
        self._lock = lock

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._lock)

    @property
    def shards(self) -> Path:
        return self.path / "shards"

    @property
    def waiting(self) -> Path:
        """Directory of the starts that are waiting for a weights download."""
        return self.path / "waiting"

    @property
    def log(self) -> Path:
        """The agent's log file, as served by `clustercli fleet nodes logs`."""
        return self.path / "agent.log"

    def next_incarnation(self, wall: float | None = None) -> int:
        """Return an incarnation number that is higher than that of any earlier run of this agent.

        The number is at least the Unix time in microseconds, so it still increases if the counter file is
        lost. The time also orders two agents that start together under one node name. If the disk is full and
        the clock is ahead of the stored number, the new number is returned without being stored, so that a
        restarted agent can still adopt its shards.

        Args:
            wall: Unix time in microseconds. Defaults to now.

        Raises:
            StateError: The number cannot be stored.
        """
        path = self.path / FILE
        last = 0
        try:
            if stored := read_document(path, _Incarnation):
                last = stored.incarnation
        except DocumentError as error:
            log.warning("Cannot read the incarnation file; using the clock", error=str(error))
        now = int(time.time() * 1e6 if wall is None else wall)
        incarnation = max(last + 1, now)
        try:
            write_document(path, _Incarnation(incarnation))
        except OSError as error:
            if not is_full(error) or now <= last:
                raise StateError(write_failure(path, error)) from error
            log.warning(
                "Cannot write the incarnation file; using the clock", path=str(path), error=error.strerror
            )
        return incarnation
