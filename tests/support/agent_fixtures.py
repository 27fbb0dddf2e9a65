"""Fixtures shared by the agent's integration and end-to-end tests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.fleet.agent.shards import probes
from controlplane.fleet.agent.shards import shard as shard_module
from tests.support.shards import kill_shards


@pytest.fixture
def shard_root(tmp_path: Path) -> Iterator[Path]:
    """Provide a supervisor directory, and kill its shards after the test."""
    path = tmp_path / "shards"
    yield path
    kill_shards(path)


@pytest.fixture
def quick_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the readiness and drain polling intervals."""
    monkeypatch.setattr(probes, "READY_POLL", 0.05)
    monkeypatch.setattr(shard_module, "DRAIN_POLL", 0.05)


@pytest.fixture
def agent_folder(tmp_path: Path) -> Iterator[Path]:
    """Provide a directory for `write_config`, and kill the agent's shards after the test."""
    yield tmp_path
    kill_shards(tmp_path / "state" / "shards")
