"""Root's `akv serve` and cards, on paths that a local user has prepared."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from bench.drives import sparse_file
from controlplane.base.config.errors import ConfigError
from controlplane.base.programs import find_program
from controlplane.base.trusted_paths import UntrustedPathError
from controlplane.server.drives.files import open_drive
from controlplane.server.drives.inspection import inspect_drive, label_drive
from controlplane.server.drives.listing import MIN_CAPACITY, choose_cards
from controlplane.server.errors import ServerError
from controlplane.server.settings import SettingsSource
from tests.support.akv_command import run_akv
from tests.support.other_user import give_away
from tests.support.server_drives import drive_file, find_drives, start_cards

pytestmark = pytest.mark.root


def leave_file(path: Path, _victim: Path) -> None:
    path.touch(0o600)
    give_away(path)


def leave_link(path: Path, victim: Path) -> None:
    path.symlink_to(victim)
    give_away(path)


def leave_hard_link(path: Path, victim: Path) -> None:
    path.hardlink_to(victim)


def leave_readable_file(path: Path, _victim: Path) -> None:
    path.touch()
    path.chmod(0o644)


PLANTS = [leave_file, leave_link, leave_hard_link, leave_readable_file]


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


@pytest.mark.parametrize("share", [own_directory, open_directory])
@pytest.mark.parametrize("name", ["shared", "link"])
def test_root_serves_from_a_directory_of_other_users(
    shared: Path, short_path: Path, share: Callable[[Path, Path], None], name: str
) -> None:
    file = shared / "akv.card"
    shared.chmod(0o2775)
    share(file, file)
    leave_link(short_path / "link", shared)
    for outcome in ("akv.card empty", "akv.card kept"):
        assert start_cards(choose_cards([short_path / name], MIN_CAPACITY, short_path), short_path) == [
            outcome
        ]
    assert (file.stat().st_uid, file.stat().st_mode & 0o777) == (0, 0o600)


@pytest.mark.parametrize("mode", [0o1777, 0o777], ids=oct)
@pytest.mark.parametrize("plant", PLANTS)
def test_root_uses_no_drive_of_another_user(
    shared: Path, short_path: Path, plant: Callable[[Path, Path], None], mode: int
) -> None:
    """Threat model: a local user cannot make root's `akv serve` use a card file that the user can read, or
    redirect its writes with a link.
    """
    shared.chmod(mode)
    victim = drive_file(short_path / "victim")
    plant(shared / "akv.card", victim)
    for named in (shared, shared / "akv.card"):
        with pytest.raises(UntrustedPathError):
            choose_cards([named], MIN_CAPACITY, short_path)
    assert all(path.stat().st_size == 0 for path in (victim, *shared.iterdir()))


def test_link_in_place_of_a_directory_gains_nothing(shared: Path, short_path: Path) -> None:
    """Threat model: a local user cannot make root's `akv serve` use a card file that the user can read, or
    redirect its writes with a link.
    """
    folder = shared / "cache"
    victim = short_path / "victim"
    folder.mkdir()
    victim.mkdir()
    [card] = choose_cards([folder], MIN_CAPACITY, short_path)
    shutil.rmtree(folder)
    leave_link(folder, victim)
    with pytest.raises(UntrustedPathError):
        choose_cards([folder], MIN_CAPACITY, short_path)
    with pytest.raises(UntrustedPathError):
        find_drives(card)
    assert not any(victim.iterdir())


async def test_link_that_replaces_an_opened_drive_gains_nothing(shared: Path, short_path: Path) -> None:
    """Threat model: a local user cannot make root's `akv serve` use a card file that the user can read, or
    redirect its writes with a link.
    """
    victim = drive_file(short_path / "victim")
    path = shared / "akv.card"
    with open_drive(path, create=True) as descriptor:
        moved = path.rename(shared / "moved")
        leave_link(path, victim)
        drive_id = await label_drive(path, descriptor=descriptor)
    assert (await inspect_drive(moved)).id == drive_id
    assert victim.stat().st_size == 0


@pytest.mark.parametrize("plant", [leave_file, leave_link, leave_hard_link, own_directory, open_directory])
def test_stand_alone_card_of_root_uses_no_path_of_another_user(
    shared: Path, short_path: Path, plant: Callable[[Path, Path], None]
) -> None:
    """Threat model: a local user cannot make root keep the server's state, or a stand-alone card's file, at a
    path that the user controls.
    """
    victim = short_path / "victim"
    victim.touch(0o644)
    card = shared / "akv.card"
    plant(card, victim)
    command = [find_program("akv-softcard"), "serve", "--id=xdp0", "--serial=S", "--nqn=nqn.2026-01.example"]
    command += [f"--file={card}", "--capacity=16M", "--listen=127.0.0.1:0", f"--state-dir={short_path}/cards"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 1
    assert "only root can change" in result.stderr
    assert all(path.stat().st_size == 0 for path in (victim, *shared.iterdir()))
    assert victim.stat().st_mode & 0o777 == 0o644


def test_file_that_somebody_opened_while_it_was_readable_is_refused(short_path: Path) -> None:
    """Threat model: a local user cannot make root's `akv serve` use a card file that the user can read, or
    redirect its writes with a link.
    """
    drive = sparse_file(short_path / "drive", MIN_CAPACITY)
    drive.chmod(0o644)
    with drive.open("rb"):
        for _ in range(2):
            with pytest.raises(ServerError, match="has it open"):
                choose_cards([drive], None, short_path)
    choose_cards([drive], None, short_path)
    assert drive.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("plant", PLANTS)
def test_remembered_drive_is_checked_at_every_start(
    shared: Path, short_path: Path, plant: Callable[[Path, Path], None]
) -> None:
    [card] = choose_cards([shared], MIN_CAPACITY, short_path)
    path = card.drives[0].path
    plant(path, path.rename(short_path / "moved"))
    assert choose_cards([], None, short_path) == [card]
    with pytest.raises(UntrustedPathError):
        find_drives(card)


@pytest.mark.parametrize(
    "name", ["", "drives.json", "serve.lock", "serve.host", "server", "cards", "akv.card"]
)
@pytest.mark.parametrize("plant", [leave_file, leave_link])
def test_root_uses_no_state_of_another_user(
    short_path: Path, name: str, plant: Callable[[Path, Path], None], capsys: pytest.CaptureFixture[str]
) -> None:
    """Threat model: a local user cannot make root keep the server's state, or a stand-alone card's file, at a
    path that the user controls.
    """
    victim = short_path / "victim"
    victim.mkdir()
    planted = short_path / "state" / name
    planted.parent.mkdir(exist_ok=True)
    plant(planted, victim)
    assert run_akv("serve", "--dir", short_path / "state", "--capacity=16M") == 2
    assert f"{planted} belongs to the user nobody" in capsys.readouterr().err
    assert not any(victim.iterdir())


@pytest.mark.parametrize("option", ["--dir", "--config"])
def test_refused_path_names_its_option(shared: Path, option: str, capsys: pytest.CaptureFixture[str]) -> None:
    path = give_away(shared) / "akv"
    if option == "--config":
        path.write_text("{}")
    before = list(shared.iterdir())
    assert run_akv("serve", option, path) == 2
    assert option in capsys.readouterr().err
    assert list(shared.iterdir()) == before


def test_config_map_is_accepted_because_it_is_read_only(shared: Path) -> None:
    shared.chmod(0o777)
    (shared / "..1").mkdir(0o755)
    drive_file(shared / "..1/gateway.yaml").write_text("{}")
    (shared / "..data").symlink_to("..1")
    (shared / "gateway.yaml").symlink_to("..data/gateway.yaml")
    source = SettingsSource(shared / "gateway.yaml")
    with pytest.raises(ConfigError):
        source.load()
    subprocess.run(["mount", "--bind", "--read-only", shared, shared], check=True, timeout=60)
    try:
        assert source.load() == {}
    finally:
        subprocess.run(["umount", shared], check=True, timeout=60)


@pytest.mark.parametrize("mode", [0o700, 0o750])
def test_private_directory_with_foreign_files_is_not_opened_to_the_servers_user(
    short_path: Path, mode: int, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = short_path / "private"
    directory.mkdir(mode)
    (directory / "report").touch()
    before = directory.stat()
    assert run_akv("serve", "--dir", directory, "--user=nobody") == 2
    assert "--dir" in capsys.readouterr().err
    assert (directory.stat().st_mode, directory.stat().st_gid) == (before.st_mode, before.st_gid)
    assert list(directory.iterdir()) == [directory / "report"]
