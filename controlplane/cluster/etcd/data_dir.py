"""Protect the data of another etcd, such as kubeadm's, which uses the same default directory."""

from __future__ import annotations

import contextlib
import fcntl
import os
from pathlib import Path

from controlplane.base.files import MARKER, ForeignDataError, check_directory, claim_directory

_SETTING = "AWC_DATA_DIR"


def check_data_dir(data_dir: Path) -> None:
    """Check that the directory is unused or belongs to akv. Raises ForeignDataError or OSError."""
    check_directory(data_dir, _SETTING)
    member = data_dir / "member"
    with contextlib.suppress(FileNotFoundError):
        # Another etcd may have started to use the directory after akv wrote its ownership marker.
        if member.stat().st_uid not in {os.geteuid(), (data_dir / MARKER).stat().st_uid}:
            raise ForeignDataError(_SETTING, member, "belongs to another user")


def claim_data_dir(data_dir: Path) -> None:
    """Create the directory and mark it as owned by akv. Raises ForeignDataError or OSError."""
    check_data_dir(data_dir)
    claim_directory(data_dir, _SETTING)


def claim_idle_data_dir(data_dir: Path) -> None:
    """Call `claim_data_dir`, and check that no etcd has the database open. Stop akv's own etcd first."""
    claim_data_dir(data_dir)
    with contextlib.suppress(FileNotFoundError), (data_dir / "member/snap/db").open("rb") as database:
        try:
            fcntl.flock(database, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ForeignDataError(_SETTING, data_dir, "is in use by another etcd") from None
