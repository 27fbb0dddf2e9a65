"""The gateway's `state_dir`: the single-instance lock, and the pinned UUID of the only cluster to accept."""

from __future__ import annotations

import os
import uuid
from pathlib import Path
from typing import Self

from controlplane.base.disk_errors import is_disk_error, write_failure
from controlplane.base.files import try_lock, write_atomically
from controlplane.base.logging import get_logger
from controlplane.gateway.saved_plan import SavedPlan
from controlplane.model.plan import FIXED_LIST

PIN_FILE = "cluster_uuid"
LOCK_FILE = "control.lock"

log = get_logger("gateway")


class StateError(Exception):
    """`state_dir` is inaccessible or locked by another process."""


class StateDir:
    """The lock on the state directory, which is taken on construction and released when the context exits.

    Raises:
        StateError: The directory cannot be created or opened, or another process holds the lock.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = self._take_lock()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._lock)

    def pinned_uuid(self) -> str | None:
        """Return the UUID that `pin` stored, or None. A corrupt file is repaired from the saved plan.

        Raises:
            StateError: The file cannot be read or repaired.
        """
        path = self._path / PIN_FILE
        try:
            text = path.read_text(encoding="ascii").strip()
            return str(uuid.UUID(text))
        except FileNotFoundError:
            return None
        except OSError as error:
            raise StateError(f"{path} can't be read: {error.strerror}; check its permissions") from error
        except ValueError:
            return self._repair_pin()

    def pin(self, cluster_uuid: str) -> None:
        """Store the cluster UUID atomically with mode 0600.

        Raises:
            StateError: The write failed.
        """
        path = self._path / PIN_FILE
        try:
            write_atomically(path, f"{cluster_uuid}\n", 0o600)
        except OSError as error:
            raise StateError(write_failure(path, error)) from error

    def _repair_pin(self) -> str | None:
        plan = SavedPlan(self._path).load()
        cluster_uuid = plan.cluster_uuid if plan is not None and plan.cluster_uuid != FIXED_LIST else None
        log.warning("Cluster pin is damaged", path=str(self._path / PIN_FILE), from_saved_plan=cluster_uuid)
        if cluster_uuid is not None:
            self.pin(cluster_uuid)
        return cluster_uuid

    def _take_lock(self) -> int:
        path = self._path / LOCK_FILE
        try:
            self._path.mkdir(mode=0o700, parents=True, exist_ok=True)
            lock = try_lock(path)
        except OSError as error:
            if is_disk_error(error):
                raise StateError(f"state_dir: {write_failure(path, error)}") from error
            raise StateError(
                f"state_dir: {path} can't be opened: {error.strerror}; change state_dir"
            ) from error
        if lock is None:
            raise StateError(
                f"state_dir: another akv-control runs with {self._path}; stop it, or choose another state_dir"
            )
        return lock
