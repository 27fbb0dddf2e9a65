"""The choice of drives, on files. tests/e2e/server has block devices."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from bench.drives import sparse_file
from controlplane.server.drives import inspection
from controlplane.server.drives.listing import MIN_CAPACITY, choose_cards
from controlplane.server.drives.plan import CARD_FILE
from controlplane.server.errors import DriveUnavailableError, ServerError
from tests.support.akv_command import run_akv
from tests.support.loop_devices import write_at
from tests.support.server_drives import drive_file, find_drives, found_paths


def files(directory: Path, names: str) -> list[Path]:
    return [drive_file(directory / name) for name in names]


def folders(directory: Path, names: str) -> list[Path]:
    for name in names:
        (directory / name).mkdir()
    return [directory / name for name in names]


def test_drive_keeps_its_card_under_another_name_and_is_remembered(tmp_path: Path) -> None:
    old = sparse_file(tmp_path / "old", 20 << 20)
    [card] = choose_cards([old], None, tmp_path)
    assert card.capacity == 20 << 20
    assert old.stat().st_mode & 0o777 == 0o600

    moved = old.rename(tmp_path / "new")
    assert choose_cards([], None, tmp_path) == [card]
    assert "missing" in find_drives(card).absent[str(old)]
    [renamed] = choose_cards([moved], None, tmp_path)
    assert (renamed.serial, renamed.drive_ids, renamed.capacity) == (
        card.serial,
        card.drive_ids,
        card.capacity,
    )

    with pytest.raises(ServerError, match="the same label"):
        choose_cards([moved, Path(shutil.copy(moved, tmp_path / "copy"))], None, tmp_path)


@pytest.mark.parametrize("is_named", [True, False])
def test_card_grows_only_if_its_drives_have_space(tmp_path: Path, is_named: bool) -> None:
    paths = files(tmp_path, "ab")
    [small] = choose_cards(paths, MIN_CAPACITY, tmp_path)
    if is_named:
        with pytest.raises(ServerError, match="lower --capacity"):
            choose_cards(paths, 1 << 60, tmp_path)
    else:
        paths = []
        with capture_logs() as events:
            assert choose_cards(paths, 1 << 60, tmp_path) == [small]
        assert "lower --capacity" in events[0]["error"]

    [grown] = choose_cards(paths, 2 * MIN_CAPACITY, tmp_path)
    assert (grown.serial, grown.capacity) == (small.serial, 4 * MIN_CAPACITY)
    assert choose_cards([], None, tmp_path) == [grown]


def test_remembered_card_keeps_its_size_while_a_drive_is_missing(tmp_path: Path) -> None:
    first, _ = directories = folders(tmp_path, "ab")
    paths = [drive_file(directory / "drive") for directory in directories]
    [card] = choose_cards(paths, MIN_CAPACITY, tmp_path)
    first.rename(tmp_path / "late")
    with capture_logs() as events:
        assert choose_cards([], 2 * MIN_CAPACITY, tmp_path) == [card]
    assert "keeps its size" in events[-1]["event"]


def test_deleted_default_card_is_created_again(tmp_path: Path) -> None:
    choose_cards([], MIN_CAPACITY, tmp_path)
    (tmp_path / CARD_FILE).unlink()
    [second] = choose_cards([], MIN_CAPACITY, tmp_path)
    assert found_paths(second) == [tmp_path / CARD_FILE]


def test_default_card_moves_with_the_state_directory(tmp_path: Path) -> None:
    [old] = folders(tmp_path, "a")
    [card] = choose_cards([], MIN_CAPACITY, old)
    new = old.rename(tmp_path / "b")
    [moved] = choose_cards([], None, new)
    assert (moved.serial, moved.drive_ids) == (card.serial, card.drive_ids)
    assert found_paths(moved) == [new / CARD_FILE]


def test_log_names_the_file_that_a_removed_drive_leaves(tmp_path: Path) -> None:
    kept, removed = folders(tmp_path, "ab")
    choose_cards([kept, removed], MIN_CAPACITY, tmp_path)
    with capture_logs() as events:
        choose_cards([kept], None, tmp_path)
    assert [event["file"] for event in events if "file" in event] == [str(removed / CARD_FILE)]


def test_only_a_replacement_gets_the_capacity_of_the_drive_that_left(tmp_path: Path) -> None:
    larger, another = (sparse_file(path, 4 * MIN_CAPACITY) for path in files(tmp_path, "xy"))
    choose_cards(files(tmp_path, "ab"), MIN_CAPACITY, tmp_path)
    [repaired] = choose_cards([tmp_path / "a", larger], None, tmp_path)
    assert repaired.capacity == 2 * MIN_CAPACITY
    [new] = choose_cards([another], None, tmp_path)
    assert new.capacity == 4 * MIN_CAPACITY


def test_retired_drive_is_not_taken_back_while_the_others_are_late(tmp_path: Path) -> None:
    choose_cards(files(tmp_path, "abc"), MIN_CAPACITY, tmp_path)
    [card] = choose_cards(files(tmp_path, "ab"), None, tmp_path)
    (tmp_path / "b").rename(tmp_path / "late")
    (tmp_path / "c").rename(tmp_path / "a")
    assert found_paths(card) == []
    assert list(find_drives(card).absent) == [str(drive.path) for drive in card.drives]


def test_erased_directories_keep_their_serial_when_they_are_named_again(tmp_path: Path) -> None:
    directories = folders(tmp_path, "abc")
    [card] = choose_cards(directories, MIN_CAPACITY, tmp_path)
    paths = [drive.path for drive in card.drives]
    for erased in (paths, paths[:1]):
        for path in erased:
            path.unlink()
        [refilled] = choose_cards(directories, MIN_CAPACITY, tmp_path)
        assert (refilled.serial, found_paths(refilled)) == (card.serial, paths)


def test_same_command_works_while_a_drive_is_late_and_names_have_shifted(tmp_path: Path) -> None:
    first, second = directories = folders(tmp_path, "ab")
    paths = [drive_file(directory / "drive") for directory in directories]
    [card] = choose_cards(paths, MIN_CAPACITY, tmp_path)
    first.rename(tmp_path / "late")
    assert choose_cards(paths, 2 * MIN_CAPACITY, tmp_path) == [card]
    assert not first.exists()

    second.rename(first)
    [shifted] = choose_cards(paths, MIN_CAPACITY, tmp_path)
    assert shifted.drive_ids == card.drive_ids


def test_late_drive_is_not_guessed_if_names_have_shifted_and_a_drive_has_left(tmp_path: Path) -> None:
    left, late, shifted = directories = folders(tmp_path, "abc")
    paths = [drive_file(directory / "drive") for directory in directories]
    choose_cards(paths, MIN_CAPACITY, tmp_path, width=1)
    (left / "drive").unlink()
    late.rename(tmp_path / "late")
    shifted.rename(late)
    with pytest.raises(ServerError, match="names have changed"):
        choose_cards(paths, MIN_CAPACITY, tmp_path)


async def test_read_of_a_hung_drive_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inspection, "SILENCE_SECONDS", 0.05)
    os.mkfifo(tmp_path / "hung")
    with pytest.raises(DriveUnavailableError, match="does not answer"):
        await inspection.inspect_drive(tmp_path / "hung")


@pytest.mark.parametrize("offset", [0, 510, 4096, 5 << 20, MIN_CAPACITY - 1])
def test_data_in_one_drive_leaves_all_unchanged(tmp_path: Path, offset: int) -> None:
    foreign = sparse_file(tmp_path / "foreign", MIN_CAPACITY)
    write_at(foreign, offset, b"x")
    before = foreign.read_bytes()
    with pytest.raises(ServerError, match=f"at byte {offset}"):
        choose_cards([tmp_path, foreign], MIN_CAPACITY, tmp_path)
    assert list(tmp_path.iterdir()) == [foreign]
    assert foreign.read_bytes() == before


@pytest.mark.parametrize("alias", [CARD_FILE, "symbolic", "hard", "."])
def test_drive_named_twice_is_refused(tmp_path: Path, alias: str) -> None:
    drive = sparse_file(tmp_path / CARD_FILE, MIN_CAPACITY)
    (tmp_path / "symbolic").symlink_to(drive)
    (tmp_path / "hard").hardlink_to(drive)
    with pytest.raises(ServerError, match="the same drive"):
        choose_cards([drive, tmp_path / alias], None, tmp_path)


@pytest.mark.parametrize("name", ["/dev/nvme99n9", "/dev/null", "/dev", "fifo", "unmounted/card"])
def test_other_paths_are_refused(tmp_path: Path, name: str) -> None:
    os.mkfifo(tmp_path / "fifo")
    with pytest.raises(ServerError, match=r"not a block device|does not exist"):
        choose_cards([tmp_path / name], MIN_CAPACITY, tmp_path)


@pytest.mark.parametrize("typo", ["nvem1", "/dev/nvem1n1", "dangling"])
@pytest.mark.parametrize("state", ["s", "new"])
def test_typo_is_named_and_changes_nothing(
    short_path: Path, typo: str, state: str, capsys: pytest.CaptureFixture[str]
) -> None:
    def snapshot() -> dict[Path, int]:
        return {path: path.lstat().st_ctime_ns for path in short_path.rglob("*")}

    used, added, saved = folders(short_path, "abs")
    (short_path / "dangling").symlink_to("nowhere")
    choose_cards([used], MIN_CAPACITY, saved)
    before = snapshot()
    assert run_akv("serve", "--dir", short_path / state, used, added, short_path / typo) == 2
    assert f"{short_path / typo} does not exist" in capsys.readouterr().err
    assert snapshot() == before


@pytest.mark.parametrize("is_named", [True, False])
def test_vanished_folder_is_created_again(tmp_path: Path, is_named: bool) -> None:
    folder = tmp_path / "cache/akv"
    folder.mkdir(parents=True)
    [card] = choose_cards([folder], MIN_CAPACITY, tmp_path)
    shutil.rmtree(folder.parent)
    with pytest.raises(ServerError, match="has space for"):
        choose_cards([folder], 1 << 60, tmp_path)
    assert not folder.parent.exists()

    if is_named:
        assert run_akv("serve", "--prepare", "--dir", tmp_path, "--capacity=16M", f"{folder}/") == 0
    [again] = choose_cards([], None, tmp_path)
    assert (again.serial, found_paths(again)) == (card.serial, [folder / CARD_FILE])
