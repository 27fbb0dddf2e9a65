"""Hosts that share a home directory."""

from __future__ import annotations

import fcntl
import os
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from akv_client import ClientConfig

from controlplane.gateway.server_paths import SYSTEM_PATHS, ServerPaths, user_paths
from controlplane.server import host_directory
from controlplane.server.account import HOST_FILE
from controlplane.server.drives.listing import MIN_CAPACITY, choose_cards
from controlplane.server.drives.plan import CARD_FILE
from controlplane.server.errors import ServerError
from controlplane.server.host_directory import adopt_idle_directory, heartbeat, refuse_other_host

MoveTo = Callable[[str], ServerPaths]


@pytest.fixture
def move_to(short_path: Path, monkeypatch: pytest.MonkeyPatch) -> MoveTo:
    """A function that changes the host name, and returns that host's default directory."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(short_path))

    def move(host: str) -> ServerPaths:
        monkeypatch.setattr(socket, "gethostname", lambda: host)
        return user_paths()

    return move


def serve_once(paths: ServerPaths, *drives: Path) -> Path:
    """Leave the files of a server that has stopped, and return its directory."""
    paths.state.mkdir(parents=True)
    with heartbeat(paths.state):
        choose_cards(drives, MIN_CAPACITY, paths.state)
    return paths.state


def adopts(paths: ServerPaths, *named: Path) -> bool:
    adopt_idle_directory(paths, named)
    return paths.state.exists()


def test_client_and_server_agree_on_a_short_directory_per_host(
    move_to: MoveTo, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts = ["node1", "node1.a.example.org", "node1.b.example.org", "a/../b", "é", "", "x" * 64]
    for variable in ("AKV_GATEWAY_SOCKET", "AKV_DIR"):
        monkeypatch.delenv(variable, raising=False)
    for host in hosts:
        sockets = [str(paths.gateway_socket) for paths in (move_to(host), SYSTEM_PATHS)]
        assert ClientConfig(namespace="test").addresses == sockets
        assert len(user_paths().state.name) < 20
    assert len({move_to(host) for host in hosts}) == len(hosts)
    monkeypatch.delenv("XDG_CACHE_HOME")
    assert ClientConfig(namespace="test").addresses[0] == str(user_paths().gateway_socket)


def test_new_host_name_adopts_the_directory_that_was_used_last(move_to: MoveTo) -> None:
    latest = serve_once(move_to("latest"))
    older = serve_once(move_to("older"))
    os.utime(older / HOST_FILE, (1, 1))
    paths = move_to("new")
    with ThreadPoolExecutor(8) as engines:
        assert all(engines.map(adopts, [paths] * 8))
    assert (paths.state / CARD_FILE).exists()
    assert older.exists()
    assert not latest.exists()


def test_explicit_directory_adopts_nothing(move_to: MoveTo, short_path: Path) -> None:
    serve_once(move_to("old"))
    assert not adopts(ServerPaths.inside(short_path / "akv/server-explicit"))


@pytest.mark.parametrize("operation", [fcntl.LOCK_SH, fcntl.LOCK_EX])
def test_locked_directory_is_not_adopted(move_to: MoveTo, operation: int) -> None:
    with (serve_once(move_to("first")) / "any.lock").open("w") as lock:
        fcntl.flock(lock, operation)
        assert not adopts(move_to("second"))
    assert adopts(move_to("second"))


def test_heartbeat_protects_a_directory_without_a_visible_lock(move_to: MoveTo) -> None:
    state = serve_once(move_to("first"))
    with heartbeat(state):
        refuse_other_host(state)
        assert not adopts(move_to("second"))
        with pytest.raises(ServerError, match="on the host first"):
            refuse_other_host(state)
    refuse_other_host(state)


def test_directory_of_a_killed_server_is_adopted(move_to: MoveTo, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_directory, "_SILENCE_SECONDS", 0.2)
    state = serve_once(move_to("killed"))
    (state / HOST_FILE).write_text("killed")
    paths = move_to("new")
    refuse_other_host(state)
    assert adopts(paths)


def test_directory_stays_with_the_host_that_has_its_drives(move_to: MoveTo, short_path: Path) -> None:
    local = short_path / "local"
    local.mkdir()
    serve_once(move_to("first"), local)
    hidden = (local / CARD_FILE).rename(short_path / "hidden")
    assert not adopts(move_to("without"))
    choose_cards([local], MIN_CAPACITY, short_path)
    assert not adopts(move_to("same-path"))
    hidden.replace(local / CARD_FILE)
    assert adopts(move_to("restarted"))


def test_named_drives_select_the_directory(move_to: MoveTo, short_path: Path) -> None:
    drives = [short_path / name for name in ("used", "other", "new")]
    for drive in drives:
        drive.mkdir()
    used = serve_once(move_to("used"), drives[0])
    serve_once(move_to("other"), drives[1])
    serve_once(move_to("trial"))
    assert not adopts(move_to("new"), drives[2])
    assert adopts(move_to("new"), drives[0])
    assert not used.exists()
