"""A default size leaves a fifth of a file system free."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.server.drives.listing import MIN_CAPACITY, choose_cards
from controlplane.server.drives.plan import CARD_FILE
from tests.support.blocks import MIB
from tests.support.server_drives import start_cards
from tests.support.server_user import ServerUser
from tests.support.small_disk import loop_disk

pytestmark = [pytest.mark.root, pytest.mark.programs("mkfs.ext4")]


@pytest.fixture
def disk(short_path: Path) -> Iterator[Path]:
    short_path.chmod(0o755)
    with loop_disk(short_path / "disk", 2048, ["mkfs.ext4", "-q"]) as mounted:
        yield mounted.path


def leave_free(disk: Path, percent: int) -> None:
    usage = shutil.disk_usage(disk)
    with (disk / f"filling-{percent}").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, usage.free - usage.total * percent // 100)


def free_percent(disk: Path) -> float:
    usage = shutil.disk_usage(disk)
    return 100 * usage.free / usage.total


def folders(disk: Path, names: str) -> list[Path]:
    for name in names:
        (disk / name).mkdir(exist_ok=True)
    return [disk / name for name in names]


@pytest.mark.parametrize("drives", ["", "a", "abc"])
def test_new_files_stop_at_a_fifth_and_keep_their_size(disk: Path, drives: str) -> None:
    user = ServerUser(disk / "home")
    named = [user.folder(name) for name in drives]
    leave_free(disk, 24)
    with user.serve(*named):
        assert 20 <= free_percent(disk) < 22
    sizes = {file: file.stat().st_size for file in disk.rglob(CARD_FILE)}
    leave_free(disk, 5)
    with user.serve(*named):
        assert {file: file.stat().st_size for file in sizes} == sizes


def test_a_file_whose_card_has_not_started_counts_with_its_whole_size(disk: Path, short_path: Path) -> None:
    leave_free(disk, 50)
    choose_cards(folders(disk, "a"), None, short_path)
    start_cards(choose_cards(folders(disk, "ab"), None, short_path), short_path)
    assert 20 <= free_percent(disk) < 22


def test_a_replacement_takes_the_size_of_the_drive_that_left_only_if_a_fifth_stays_free(
    disk: Path, short_path: Path
) -> None:
    kept, departed = folders(short_path, "ab")
    choose_cards([kept, departed], 256 * MIB, short_path)
    leave_free(disk, 24)
    start_cards(choose_cards([kept, disk], None, short_path), short_path)
    assert free_percent(disk) >= 20


def test_a_fuller_file_system_gets_a_small_cache_and_a_warning(disk: Path) -> None:
    user = ServerUser(disk / "home")
    leave_free(disk, 15)
    with user.serve() as server:
        server.store()
        assert "--capacity" in next(line for line in server.program.lines if "is small" in line)
    assert MIN_CAPACITY <= (user.directory / CARD_FILE).stat().st_size <= shutil.disk_usage(disk).total // 100
