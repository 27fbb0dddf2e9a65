"""The gateway's state directory."""

from __future__ import annotations

import stat
from pathlib import Path

import pytest

from controlplane.gateway.state import StateDir, StateError
from tests.support.gateway_plans import UUID


def test_pin_is_private(tmp_path: Path) -> None:
    with StateDir(tmp_path / "state") as state:
        assert state.pinned_uuid() is None
        state.pin(UUID)
        assert state.pinned_uuid() == UUID
    path = tmp_path / "state" / "cluster_uuid"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
    assert sorted(entry.name for entry in path.parent.iterdir()) == ["cluster_uuid", "control.lock"]


def test_state_directory_is_locked(tmp_path: Path) -> None:
    with StateDir(tmp_path), pytest.raises(StateError, match="another akv-control"):
        StateDir(tmp_path)
    with StateDir(tmp_path):
        pass
