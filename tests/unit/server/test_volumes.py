"""The choice of drives and of the state directory, on volumes that lack features."""

from __future__ import annotations

import errno
import os
import shutil
import socket
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

import pytest

from controlplane.base.trusted_paths import UntrustedPathError
from controlplane.gateway.server_paths import ServerPaths
from controlplane.server import account
from controlplane.server.account import prepare_state
from controlplane.server.drives import listing as drive_list
from controlplane.server.drives.files import TRUST_VARIABLE
from controlplane.server.drives.listing import MIN_CAPACITY, choose_cards
from controlplane.server.drives.plan import CARD_FILE, CardSpec, Drive, disk_share
from controlplane.server.errors import ServerError
from tests.support.akv_command import run_akv
from tests.support.server_drives import drive_file, found_paths, start_cards
from tests.support.volume import NetworkVolume

GIB = 1 << 30


@pytest.fixture
def volume(tmp_path: Path) -> Path:
    (tmp_path / "volume").mkdir()
    return tmp_path / "volume"


def refuse(*_: object, **__: object) -> NoReturn:
    raise OSError(errno.EPERM, os.strerror(errno.EPERM))


def report_space(monkeypatch: pytest.MonkeyPatch, total: int, free: int, *, has_fallocate: bool) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=total, free=free))
    monkeypatch.setattr(drive_list, "has_fallocate", lambda _: has_fallocate)


def fix_mode(monkeypatch: pytest.MonkeyPatch, volume: Path, owner: int | None = None) -> None:
    """Give every file that this process opens in `volume` the mode 0666, or else `owner`."""
    real_open = os.open

    def open_file(*arguments: Any, **options: Any) -> int:
        descriptor = real_open(*arguments, **options)
        file = Path(f"/proc/self/fd/{descriptor}").readlink()
        if file.is_relative_to(volume) and file.is_file():
            if owner is None:
                file.chmod(0o666)
            else:
                os.chown(file, owner, -1)
        return descriptor

    monkeypatch.setattr(os, "open", open_file)


@pytest.mark.parametrize(
    ("total", "free", "has_fallocate", "expected"),
    [
        (2000 * GIB, 1000 * GIB, True, 500 * GIB),
        (2000 * GIB, 1000 * GIB, False, 64 * GIB),
        (20 * GIB, 10 * GIB, False, 5 * GIB),
        (2000 * GIB, 480 * GIB, True, 80 * GIB - (4 << 20)),
        (2000 * GIB, 300 * GIB, True, GIB),
        (GIB, GIB // 10, True, MIN_CAPACITY),
        (1 << 53, 1 << 52, True, 64 * GIB),
        (0, 0, True, 64 * GIB),
        (GIB, 0, False, 64 * GIB),
    ],
)
def test_default_capacity(
    volume: Path, monkeypatch: pytest.MonkeyPatch, total: int, free: int, has_fallocate: bool, expected: int
) -> None:
    report_space(monkeypatch, total, free, has_fallocate=has_fallocate)
    [card] = choose_cards([volume], None, volume.parent)
    assert card.capacity == expected


@pytest.mark.parametrize("capacity", [None, MIN_CAPACITY])
def test_formatted_card_needs_no_free_space(
    volume: Path, monkeypatch: pytest.MonkeyPatch, capacity: int | None
) -> None:
    cards = choose_cards([volume], MIN_CAPACITY, volume.parent)
    start_cards(cards, volume.parent)
    os.truncate(volume / CARD_FILE, 4096)  # Like a sparse file, the file now occupies almost no space.
    report_space(monkeypatch, GIB, 4096, has_fallocate=False)
    assert choose_cards([volume], capacity, volume.parent) == cards


@pytest.mark.parametrize("owner", [None, pytest.param(65534, marks=pytest.mark.root)], ids=["mode", "owner"])
def test_volume_that_keeps_no_file_private_must_be_trusted(
    volume: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], owner: int | None
) -> None:
    fix_mode(monkeypatch, volume, owner)
    state = volume.parent / "state"
    command = ("serve", "--prepare", "--dir", state, "--capacity=16M", volume)
    assert run_akv(*command) == 2
    assert f"{TRUST_VARIABLE}=1" in capsys.readouterr().err
    assert not list(volume.iterdir())

    monkeypatch.setenv(TRUST_VARIABLE, "1")
    assert run_akv(*command) == 0
    [card] = choose_cards([], 2 * MIN_CAPACITY, state)
    assert (found_paths(card), card.capacity) == ([volume / CARD_FILE], 2 * MIN_CAPACITY)
    with pytest.raises(UntrustedPathError, match=TRUST_VARIABLE):
        choose_cards([volume], None, state)


@pytest.mark.parametrize("chmod", [refuse, lambda *_, **__: None], ids=["refused", "ignored"])
def test_volume_without_chmod_serves_only_private_files(
    volume: Path, monkeypatch: pytest.MonkeyPatch, chmod: Callable[..., None]
) -> None:
    readable = drive_file(volume / "readable")
    readable.chmod(0o644)
    monkeypatch.setattr(Path, "chmod", chmod)
    with pytest.raises(UntrustedPathError, match=TRUST_VARIABLE):
        choose_cards([readable], MIN_CAPACITY, volume.parent)
    [card] = choose_cards([volume], MIN_CAPACITY, volume.parent)
    assert found_paths(card) == [volume / CARD_FILE]


@pytest.mark.parametrize("cause", ["ignores chmod", "refuses chmod", "without Unix sockets"])
def test_state_is_refused_on_such_a_volume(volume: Path, monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    if cause == "ignores chmod":
        fix_mode(monkeypatch, volume)
    elif cause == "refuses chmod":
        monkeypatch.setattr(os, "fchmod", refuse)
    else:
        monkeypatch.setattr(socket.socket, "bind", refuse)
    with pytest.raises(ServerError, match=f"{cause}.*AKV_DIR"):
        prepare_state(ServerPaths.inside(volume / "state"), None)
    assert not list(volume.iterdir())


def test_reserve_is_released_on_a_full_volume(volume: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(account, "has_fallocate", lambda _: False)
    prepare_state(ServerPaths.inside(volume), None)
    assert [path.stat().st_size for path in volume.iterdir()] == [1 << 20]
    monkeypatch.setattr(account, "require_free_space", refuse)
    prepare_state(ServerPaths.inside(volume), None)
    assert not list(volume.iterdir())


@pytest.mark.programs("cc")
def test_volume_without_locks_is_refused_and_left_empty(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = NetworkVolume(tmp_path / "volume")
    for name, value in volume.environment.items():
        monkeypatch.setenv(name, value)
    with volume.failing("flock", errno.ENOLCK), pytest.raises(ServerError, match="cannot be locked"):
        choose_cards([volume.path], MIN_CAPACITY, tmp_path)
    assert not list(volume.path.iterdir())


def test_cards_divide_the_rating_of_a_shared_disk() -> None:
    def card(capacity: int, *disks: str | None) -> CardSpec:
        return CardSpec("", 0, tuple(Drive(Path(), 0, capacity, direct=True, disk=disk) for disk in disks))

    cards = [card(100, "a", "a", "a"), card(100, "a"), card(50, "b", "c"), card(10, None), card(20, None)]
    assert [disk_share(one, cards) for one in cards] == [0.75, 0.25, 1, 1, 1]
