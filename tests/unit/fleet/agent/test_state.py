"""State files and the incarnation counter."""

from __future__ import annotations

import errno
import os
from dataclasses import dataclass
from pathlib import Path

import pytest

from controlplane.fleet.agent import state as state_module
from controlplane.fleet.agent.files import DocumentError, read_document, write_document
from controlplane.fleet.agent.state import AgentState, StateError


@dataclass
class Sample:
    a: int


def test_documents_are_private_and_validated(tmp_path: Path) -> None:
    path = tmp_path / "d.json"
    assert read_document(path, Sample) is None
    write_document(path, Sample(1))
    assert path.stat().st_mode & 0o777 == 0o600
    assert read_document(path, Sample) == Sample(1)
    assert list(tmp_path.iterdir()) == [path]
    for damage in (b"", b"[1]", b"\xff", b"{" * 10_000, b'{"a":', b'{"a": []}', b"{}"):
        path.write_bytes(damage)
        with pytest.raises(DocumentError):
            read_document(path, Sample)


def test_incarnations_only_grow(tmp_path: Path) -> None:
    with AgentState(tmp_path) as state:
        first = state.next_incarnation(1000.0)
        assert state.next_incarnation(10.0) == first + 1  # the clock went back
        (tmp_path / "incarnation.json").write_bytes(b"torn")
        assert state.next_incarnation(2000.0) == 2000
        with pytest.raises(StateError, match="another akv-agent"):
            AgentState(tmp_path)
    with AgentState(tmp_path) as state:
        assert state.next_incarnation(1.0) == 2001


@pytest.mark.parametrize(
    ("code", "wall", "refused"),
    [(errno.ENOSPC, 2000.0, False), (errno.ENOSPC, 500.0, True), (errno.EIO, 2000.0, True)],
)
def test_incarnation_write_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, wall: float, refused: bool
) -> None:
    """On a full disk the clock suffices, unless it went back and could repeat a number."""

    def fail(path: Path, document: object) -> None:
        raise OSError(code, os.strerror(code))

    with AgentState(tmp_path) as state:
        assert state.next_incarnation(1000.0) == 1000
        monkeypatch.setattr(state_module, "write_document", fail)
        if refused:
            with pytest.raises(StateError, match="can't be written"):
                state.next_incarnation(wall)
        else:
            assert state.next_incarnation(wall) == 2000


def test_agents_that_start_in_the_same_second_get_different_incarnations(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With equal numbers, two agents with one name would displace each other for ever."""
    incarnations = set()
    for name, now in (("a", 1.7e9 + 0.001), ("b", 1.7e9 + 0.002)):
        monkeypatch.setattr("time.time", lambda now=now: now)
        with AgentState(tmp_path / name) as state:
            incarnations.add(state.next_incarnation())
    assert len(incarnations) == 2


def test_directory_of_another_program_is_refused(tmp_path: Path) -> None:
    (tmp_path / "shards/0").mkdir(parents=True)
    with pytest.raises(StateError, match="state_dir"):
        AgentState(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["shards"]
