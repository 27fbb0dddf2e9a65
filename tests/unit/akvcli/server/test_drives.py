"""The choice of drives, on files. tests/e2e/akvcli/server has block devices."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from akvcli.server.contents import read_label, sample_offsets
from akvcli.server.drives import CARD_FILE, MIN_CAPACITY, choose_drives, locate
from akvcli.server.errors import ServerError
from tests.support.loop_devices import sparse_file, write_at


def test_card_keeps_its_label_under_another_name_and_is_remembered(tmp_path: Path) -> None:
    [drive] = choose_drives([sparse_file(tmp_path / "old", 20 << 20)], None, tmp_path)
    assert drive.label.capacity == 20 << 20
    assert read_label(drive.path) == drive.label
    assert drive.path.stat().st_mode & 0o777 == 0o600

    moved = drive.path.rename(tmp_path / "new")
    assert choose_drives([], None, tmp_path) == [drive]
    with pytest.raises(ServerError, match="missing"):
        locate(drive)
    assert choose_drives([moved], MIN_CAPACITY, tmp_path)[0].label == drive.label

    with pytest.raises(ServerError, match="the same card"):
        choose_drives([moved, Path(shutil.copy(moved, tmp_path / "copy"))], None, tmp_path)


def test_card_grows_only_if_its_drive_has_room(tmp_path: Path) -> None:
    [small] = choose_drives([tmp_path / "card"], MIN_CAPACITY, tmp_path)
    with pytest.raises(ServerError, match="lower --capacity"):
        choose_drives([small.path], 1 << 60, tmp_path)

    [grown] = choose_drives([small.path], 2 * MIN_CAPACITY, tmp_path)
    assert (grown.label.serial, grown.label.capacity) == (small.label.serial, 2 * MIN_CAPACITY)
    assert choose_drives([], None, tmp_path) == [grown]
    assert locate(grown) == small.path


def test_deleted_default_card_is_created_again(tmp_path: Path) -> None:
    [first] = choose_drives([], MIN_CAPACITY, tmp_path)
    first.path.unlink()
    [second] = choose_drives([], MIN_CAPACITY, tmp_path)
    assert locate(second) == first.path


@pytest.mark.parametrize("offset", [0, 510, 4096, 5 << 20, MIN_CAPACITY - 1])
def test_data_in_one_drive_leaves_all_unchanged(tmp_path: Path, offset: int) -> None:
    foreign = sparse_file(tmp_path / "foreign", MIN_CAPACITY)
    write_at(foreign, offset, b"x")
    before = foreign.read_bytes()
    with pytest.raises(ServerError, match=f"at byte {offset}"):
        choose_drives([tmp_path / "new", foreign], MIN_CAPACITY, tmp_path)
    assert list(tmp_path.iterdir()) == [foreign]
    assert foreign.read_bytes() == before


@pytest.mark.parametrize("alias", [CARD_FILE, "symbolic", "hard", "."])
def test_drive_named_twice_is_refused(tmp_path: Path, alias: str) -> None:
    drive = sparse_file(tmp_path / CARD_FILE, MIN_CAPACITY)
    (tmp_path / "symbolic").symlink_to(drive)
    (tmp_path / "hard").hardlink_to(drive)
    with pytest.raises(ServerError, match="the same drive"):
        choose_drives([drive, tmp_path / alias], None, tmp_path)


@pytest.mark.parametrize("name", ["/dev/nvme99n9", "/dev/null", "/dev", "fifo", "unmounted/card"])
def test_other_paths_are_refused(tmp_path: Path, name: str) -> None:
    os.mkfifo(tmp_path / "fifo")
    with pytest.raises(ServerError, match=r"not a block device|does not exist"):
        choose_drives([tmp_path / name], MIN_CAPACITY, tmp_path)


def test_small_devices_are_read_in_full_and_large_ones_in_bounded_time() -> None:
    assert sample_offsets(3 << 30) == list(range(0, 3 << 30, 64 << 10))
    offsets = sample_offsets(60 << 40)
    assert len(offsets) < 100_000
    assert {0, 7 << 40, (60 << 40) - (64 << 10)} <= set(offsets)
