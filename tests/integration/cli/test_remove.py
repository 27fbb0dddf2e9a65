"""`akv status` on a stopped server, and `akv remove`."""

from __future__ import annotations

import io
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from akv_client.attach.folder import publish_client_folder

from akv.cli.launch import client_copies
from controlplane.base.files import try_lock
from controlplane.gateway.server_paths import user_paths
from controlplane.server.account import VERSION_FILE
from controlplane.server.drives.listing import choose_cards
from controlplane.server.drives.plan import CARD_FILE
from controlplane.server.drives.saved import DRIVES_FILE, saved_cards
from tests.formats.directory import unpack
from tests.support.akv_command import run_akv
from tests.support.paths import REPO_ROOT
from tests.support.server_drives import drive_file

Capture = pytest.CaptureFixture[str]
CAPACITY = 16 << 20


@pytest.fixture(autouse=True)
def home(short_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Give the commands a home of their own, as an ordinary user has, and no shared temporary directory."""
    for name in ("XDG_CACHE_HOME", "AKV_DIR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(short_path))
    monkeypatch.setenv("TMPDIR", str(short_path))
    monkeypatch.setattr(client_copies, "_TEMPORARY_DIRECTORIES", ())
    for module in ("controlplane.server.stopped_cache", "akv.cli.commands.stopped_status"):
        monkeypatch.setattr(f"{module}.default_paths", user_paths)
    monkeypatch.setattr("akv.cli.commands.operate.may_be_served", lambda _: False)
    return short_path


def make_cache(state: Path, *drives: Path) -> Path:
    """Label and save the drives, as a start does. Return the directory."""
    state.mkdir(parents=True, exist_ok=True)
    (state / "serve.lock").touch(0o600)
    choose_cards(drives, CAPACITY, state)
    return state


def folder(path: Path) -> Path:
    path.mkdir()
    return path


def stopped_caches(capsys: Capture, *options: object) -> list[dict[str, Any]]:
    capsys.readouterr()
    assert run_akv("status", "--json", *options) == 3
    document = json.loads(capsys.readouterr().out)
    assert document["health"] == "stopped"
    return list(document["caches"])


def drive_paths(cache: dict[str, Any]) -> list[Path]:
    return [Path(drive["path"]) for drive in cache["drives"]]


def answer(monkeypatch: pytest.MonkeyPatch, reply: Callable[[], str]) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

        def readline(self, _: int = -1, /) -> str:  # type: ignore[override]
            return reply()

    monkeypatch.setattr(sys, "stdin", Terminal())


def test_status_and_removal_cover_current_and_earlier_drives(home: Path, capsys: Capture) -> None:
    state = make_cache(user_paths().state)
    make_cache(state, folder(home / "old"))
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        make_cache(state, Path(memory))
        files = [Path(memory, CARD_FILE), state / CARD_FILE, home / "old" / CARD_FILE]
        with files[0].open("ab") as file:
            os.posix_fallocate(file.fileno(), 0, CAPACITY)
        [cache] = stopped_caches(capsys)
        assert drive_paths(cache) == files
        assert [drive["current"] for drive in cache["drives"]] == [True, False, False]
        assert (cache["drives"][0]["bytes"], cache["drives"][0]["in_memory"]) == (CAPACITY, True)
        assert run_akv("status") == 3
        assert f"{files[0]}: 16 MiB in RAM\n" in capsys.readouterr().out

        assert run_akv("remove", "--yes") == 0
        listing = capsys.readouterr().out
        assert all(str(file) in listing and not file.exists() for file in files)
    assert stopped_caches(capsys) == []
    assert (home / "old").is_dir()


def test_directory_comes_from_the_option_or_the_variable(
    home: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    default, first, second = map(make_cache, (user_paths().state, home / "first", home / "second"))
    monkeypatch.setenv("AKV_DIR", str(first))
    assert drive_paths(*stopped_caches(capsys)) == [first / CARD_FILE]
    assert drive_paths(*stopped_caches(capsys, "--dir", second)) == [second / CARD_FILE]
    assert run_akv("remove", "--yes", "--json") == 0
    assert json.loads(capsys.readouterr().out)["deleted"] == [
        str(first / CARD_FILE),
        str(first / DRIVES_FILE),
    ]
    assert [(state / CARD_FILE).exists() for state in (default, first, second)] == [True, False, True]


def test_removal_needs_a_confirmation(home: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    def agree_after_another_start() -> str:
        make_cache(file.parent, folder(home / "new"))
        return "y\n"

    file = make_cache(user_paths().state) / CARD_FILE
    monkeypatch.setattr(sys, "stdin", io.StringIO("y\n"))
    assert run_akv("remove") == 2
    assert "--yes" in capsys.readouterr().err
    answer(monkeypatch, lambda: "\n")
    assert run_akv("remove") == 1
    answer(monkeypatch, agree_after_another_start)
    assert run_akv("remove") == 2
    assert file.exists()
    answer(monkeypatch, lambda: "y\n")
    assert run_akv("remove") == 0
    assert not file.exists()


@pytest.mark.parametrize(
    "locked", ["serve.lock", CARD_FILE], ids=["starting server", "another server's drive"]
)
def test_cache_in_use_is_refused(capsys: Capture, locked: str) -> None:
    state = make_cache(user_paths().state)
    lock = try_lock(state / locked)
    assert lock is not None
    with open(lock, "rb"):
        assert run_akv("remove", "--yes") == 2
        capsys.readouterr()
        assert run_akv("status") == 3
    assert ("stopped" in capsys.readouterr().out) == (locked == CARD_FILE)
    assert (state / CARD_FILE).exists()


def test_only_akvs_own_files_are_deleted(home: Path, capsys: Capture) -> None:
    others = make_cache(home / "others") / CARD_FILE
    replaced, relabelled, linked, unmounted = (folder(home / name) for name in "abcd")
    users = drive_file(home / "users.img")
    state = make_cache(home / "state", replaced, relabelled, linked, unmounted, users)
    (replaced / CARD_FILE).write_text("no longer a cache")
    shutil.copy(others, relabelled)
    (linked / CARD_FILE).rename(home / "target")
    (linked / CARD_FILE).symlink_to(home / "target")
    unmounted.rename(home / "away")
    (state / CARD_FILE).symlink_to(others)
    (state / "server").symlink_to(folder(home / "foreign"))
    for name in ("foreign/wear.json", "state/gateway.yaml", "state/peers.secret", "state/notes"):
        (home / name).touch()
    before = set(home.rglob("*"))
    assert run_akv("remove", "--yes", "--dir", state) == 0
    assert set(home.rglob("*")) == before
    assert f"{users}: akv did not create this file" in capsys.readouterr().out
    assert not saved_cards(state)

    (home / "away").rename(unmounted)
    assert users in drive_paths(*stopped_caches(capsys, "--dir", state))
    assert run_akv("remove", "--yes", "--dir", state) == 0
    assert list(unmounted.iterdir()) == []


def test_directory_without_a_cache_is_untouched(home: Path) -> None:
    publish_client_folder(client_copies.cached_folder())
    for name in (DRIVES_FILE, CARD_FILE, "status.prom"):
        (home / name).write_text("{}")
    before = set(home.rglob("*"))
    assert run_akv("remove", "--yes", "--dir", home) == 0
    assert run_akv("remove", "--yes", "--dir", home / "typo") == 0
    assert set(home.rglob("*")) == before


def test_cache_of_a_later_release_is_refused() -> None:
    state = make_cache(user_paths().state)
    (state / VERSION_FILE).write_text("999\n")
    assert run_akv("remove", "--yes") == 2
    assert (state / CARD_FILE).exists()


@pytest.mark.parametrize("version", [1, 2, 3])
def test_recorded_directory_loses_its_cache_and_keeps_its_clears(
    home: Path, capsys: Capture, version: int
) -> None:
    recording = json.loads((REPO_ROOT / f"tests/formats/recorded/directory-{version}.json").read_text())
    state = unpack(recording, home)
    (state / "server/engines.json").touch()
    assert drive_paths(*stopped_caches(capsys)) == [state / CARD_FILE]
    assert run_akv("remove", "--yes") == 0
    left = {str(file.relative_to(state)) for file in state.rglob("*") if file.is_file()}
    assert left == recording["files"].keys() - {DRIVES_FILE, "server/plan.json", "server/wear.json"}


def test_client_stays_while_another_cache_or_an_engine_may_need_it(home: Path, capsys: Capture) -> None:
    cached = publish_client_folder(client_copies.cached_folder())
    temporary = publish_client_folder(*client_copies.temporary_folders())
    foreign = folder(cached.with_name("mine"))
    other = make_cache(home / ".cache/akv/server-other")
    assert [cache["own"] for cache in stopped_caches(capsys)] == [False]
    assert run_akv("remove", "--yes") == 0
    assert f"akv remove --dir {other}" in capsys.readouterr().out
    assert all(path.exists() for path in (cached, temporary, other / CARD_FILE))

    assert run_akv("remove", "--yes", "--dir", other) == 0
    assert temporary.exists()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, env=os.environ | {"PYTHONPATH": str(cached)}):
        assert run_akv("remove", "--yes") == 0
    assert cached.exists()
    assert not temporary.parent.exists()
    assert run_akv("remove", "--yes") == 0
    assert list(foreign.parent.iterdir()) == [foreign]
