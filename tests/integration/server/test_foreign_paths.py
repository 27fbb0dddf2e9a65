"""Root's `akv serve` and cards, on paths that a local user has prepared."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from controlplane.base.programs import find_program
from controlplane.base.trusted_paths import UntrustedPathError
from server.drive_list import MIN_CAPACITY, choose_cards
from server.errors import ServerError
from tests.support.akv_command import run_akv
from tests.support.loop_devices import sparse_file
from tests.support.other_user import give_away
from tests.support.server_drives import find_drives

pytestmark = pytest.mark.root


def leave_file(path: Path, _victim: Path) -> None:
    path.touch(0o600)
    give_away(path)


def leave_link(path: Path, victim: Path) -> None:
    path.symlink_to(victim)
    give_away(path)


def leave_hard_link(path: Path, victim: Path) -> None:
    path.hardlink_to(victim)


def own_directory(path: Path, _victim: Path) -> None:
    give_away(path.parent)


def open_directory(path: Path, _victim: Path) -> None:
    path.parent.chmod(0o777)


@pytest.fixture
def shared(short_path: Path) -> Path:
    """A directory like /tmp."""
    (short_path / "shared").mkdir()
    (short_path / "shared").chmod(0o1777)
    return short_path / "shared"


@pytest.mark.parametrize("plant", [leave_file, leave_link, leave_hard_link, own_directory, open_directory])
def test_root_uses_no_drive_of_another_user(
    shared: Path, short_path: Path, plant: Callable[[Path, Path], None]
) -> None:
    victim = short_path / "victim"
    victim.touch(0o644)
    card = shared / "akv.card"
    plant(card, victim)
    for named in (shared, card):
        with pytest.raises(UntrustedPathError):
            choose_cards([named], MIN_CAPACITY, short_path)
    command = [find_program("akv-softcard"), "serve", "--id=xdp0", "--serial=S", "--nqn=nqn.2026-01.example"]
    command += [f"--file={card}", "--capacity=16M", "--listen=127.0.0.1:0", f"--state-dir={short_path}/cards"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 1
    assert "only root can change" in result.stderr
    assert all(path.stat().st_size == 0 for path in (victim, *shared.iterdir()))
    assert victim.stat().st_mode & 0o777 == 0o644


def test_file_that_somebody_opened_while_it_was_readable_is_refused(short_path: Path) -> None:
    drive = sparse_file(short_path / "drive", MIN_CAPACITY)
    drive.chmod(0o644)
    with drive.open("rb"):
        for _ in range(2):
            with pytest.raises(ServerError, match="has it open"):
                choose_cards([drive], None, short_path)
    choose_cards([drive], None, short_path)
    assert drive.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("plant", [leave_file, leave_link, own_directory])
def test_remembered_drive_is_checked_at_every_start(
    shared: Path, short_path: Path, plant: Callable[[Path, Path], None]
) -> None:
    [card] = choose_cards([shared], MIN_CAPACITY, short_path)
    path = card.drives[0].path
    plant(path, path.rename(short_path / "moved"))
    assert choose_cards([], None, short_path) == [card]
    with pytest.raises(UntrustedPathError):
        find_drives(card)


@pytest.mark.parametrize("name", ["", "drives.json", "serve.lock", "server", "cards", "akv.card"])
@pytest.mark.parametrize("plant", [leave_file, leave_link])
def test_root_uses_no_state_of_another_user(
    short_path: Path, name: str, plant: Callable[[Path, Path], None], capsys: pytest.CaptureFixture[str]
) -> None:
    victim = short_path / "victim"
    victim.mkdir()
    planted = short_path / "state" / name
    planted.parent.mkdir(exist_ok=True)
    plant(planted, victim)
    assert run_akv("serve", "--dir", short_path / "state", "--capacity=16M") == 2
    assert f"{planted} belongs to the user nobody" in capsys.readouterr().err
    assert not any(victim.iterdir())
