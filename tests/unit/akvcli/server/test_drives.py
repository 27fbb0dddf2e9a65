"""The choice of drives, on files. tests/e2e/akvcli/server has block devices."""

from __future__ import annotations

import asyncio
import os
import shutil
from pathlib import Path

import pytest

from akvcli.server import contents
from akvcli.server.claim import DRIVES_FILE, MIN_CAPACITY, choose_cards
from akvcli.server.contents import read_label
from akvcli.server.drives import CARD_FILE, CardSpec, locate
from akvcli.server.errors import DriveUnavailableError, ServerError
from akvcli.server.grouping import Candidate, group_drives
from akvcli.server.scan import sample_offsets
from tests.support.loop_devices import sparse_file, write_at


def found(card: CardSpec) -> list[Path]:
    return list(asyncio.run(locate(card)).members)


def labels(*paths: Path) -> list[contents.Label | None]:
    return [asyncio.run(read_label(path)) for path in paths]


def layout(cards: list[CardSpec]) -> list[str]:
    return ["".join(sorted(path.name for path in card.paths)) for card in cards]


def files(directory: Path, names: str) -> list[Path]:
    return [directory / name for name in names]


@pytest.mark.parametrize(
    ("sizes", "width", "existing", "expected"),
    [
        ([100] * 8, 8, [], ["01234567"]),
        ([100] * 9, 8, [], ["01234", "5678"]),
        ([100] * 7, 3, [], ["012", "34", "56"]),
        ([100] * 2, 1, [], ["0", "1"]),
        ([50, 100, 91, 89, 50], 8, [], ["04", "12", "3"]),
        ([100, -100, 100], 8, [], ["02", "1"]),
        ([100] * 9, 8, ["1357", "0"], ["02468", "1357"]),
        ([100, 100, 50], 2, ["02"], ["01", "2"]),
    ],
)
def test_grouping(sizes: list[int], width: int, existing: list[str], expected: list[str]) -> None:
    """A negative size stands for a drive without direct I/O."""
    drives = [Candidate(Path(str(number)), abs(size), size > 0) for number, size in enumerate(sizes)]
    groups = group_drives(drives, width, [list(map(Path, names)) for names in existing])
    assert ["".join(drive.path.name for drive in group) for group in groups] == expected


def test_card_keeps_its_label_under_another_name_and_is_remembered(tmp_path: Path) -> None:
    old = sparse_file(tmp_path / "old", 20 << 20)
    [card] = choose_cards([old], None, tmp_path)
    [label] = labels(old)
    assert label is not None
    assert (label.serial, label.capacity, label.direct) == (card.serial, 20 << 20, card.direct)
    assert card.capacity == 20 << 20
    assert old.stat().st_mode & 0o777 == 0o600

    moved = old.rename(tmp_path / "new")
    assert choose_cards([], None, tmp_path) == [card]
    assert "missing" in asyncio.run(locate(card)).absent[card.drives[0]]
    [renamed] = choose_cards([moved], MIN_CAPACITY, tmp_path)
    assert (renamed.serial, renamed.capacity) == (card.serial, card.capacity)

    with pytest.raises(ServerError, match="the same card"):
        choose_cards([moved, Path(shutil.copy(moved, tmp_path / "copy"))], None, tmp_path)


def test_card_grows_only_if_its_drives_have_room(tmp_path: Path) -> None:
    [small] = choose_cards(files(tmp_path, "ab"), MIN_CAPACITY, tmp_path)
    with pytest.raises(ServerError, match="lower --capacity"):
        choose_cards(small.paths, 1 << 60, tmp_path)

    [grown] = choose_cards(small.paths, 2 * MIN_CAPACITY, tmp_path)
    assert (grown.serial, grown.capacity) == (small.serial, 4 * MIN_CAPACITY)
    assert choose_cards([], None, tmp_path) == [grown]
    assert found(grown) == small.paths


def test_deleted_default_card_is_created_again(tmp_path: Path) -> None:
    [first] = choose_cards([], MIN_CAPACITY, tmp_path)
    first.paths[0].unlink()
    [second] = choose_cards([], MIN_CAPACITY, tmp_path)
    assert found(second) == first.paths


def test_only_regrouping_changes_a_card(tmp_path: Path) -> None:
    [first] = choose_cards(files(tmp_path, "ab"), MIN_CAPACITY, tmp_path)
    before = labels(*first.paths)
    with pytest.raises(ServerError, match="--regroup"):
        choose_cards(files(tmp_path, "a"), MIN_CAPACITY, tmp_path)
    assert choose_cards(first.paths, MIN_CAPACITY, tmp_path, width=1) == [first]
    (tmp_path / DRIVES_FILE).unlink()
    assert layout(choose_cards(files(tmp_path, "ba"), None, tmp_path)) == ["ab"]

    added = choose_cards(files(tmp_path, "dcba"), MIN_CAPACITY, tmp_path, width=1)
    assert layout(added) == ["ab", "d", "c"]
    assert [card.number for card in added] == [0, 1, 2]
    paired = choose_cards(files(tmp_path, "acbd"), None, tmp_path, width=2, regroup=True)
    assert layout(paired) == ["ab", "cd"]
    assert labels(*first.paths) == before

    [joined] = choose_cards(files(tmp_path, "abcd"), None, tmp_path, regroup=True)
    assert (joined.serial, joined.number) == (first.serial, 0)
    assert paired[1].serial in {card.serial for card in added}
    assert found(joined) == files(tmp_path, "abcd")


def test_dropped_drive_forms_a_further_card_when_it_is_named_again(tmp_path: Path) -> None:
    [card] = choose_cards(files(tmp_path, "abc"), MIN_CAPACITY, tmp_path)
    choose_cards(files(tmp_path, "ab"), None, tmp_path, regroup=True)
    location = asyncio.run(locate(card))
    assert (list(location.members), list(location.dropped)) == (files(tmp_path, "ab"), files(tmp_path, "c"))

    cards = choose_cards(files(tmp_path, "cba"), None, tmp_path)
    assert layout(cards) == ["ab", "c"]
    assert cards[0].serial == card.serial != cards[1].serial
    assert labels(*location.members) == list(location.members.values())


def test_retired_drive_is_not_taken_back_while_the_others_are_late(tmp_path: Path) -> None:
    choose_cards(files(tmp_path, "abc"), MIN_CAPACITY, tmp_path)
    choose_cards(files(tmp_path, "ab"), None, tmp_path, regroup=True)
    [card] = choose_cards([], None, tmp_path)
    (tmp_path / "b").rename(tmp_path / "late")
    (tmp_path / "c").rename(tmp_path / "a")
    location = asyncio.run(locate(card))
    assert (location.needed, location.dropped) == ([], {})
    assert list(location.absent) == list(card.drives)


def test_erased_directories_keep_their_serial_or_form_a_further_card(tmp_path: Path) -> None:
    directories = files(tmp_path, "abc")
    for directory in directories:
        directory.mkdir()
    [card] = choose_cards(directories, MIN_CAPACITY, tmp_path)
    for erased in (card.paths, card.paths[:1]):
        for path in erased:
            path.unlink()
        assert asyncio.run(locate(card)).blank == erased
        assert choose_cards(directories, MIN_CAPACITY, tmp_path) == [card]
        assert found(card) == card.paths

    remembered = (tmp_path / DRIVES_FILE).read_bytes()
    choose_cards(directories[:2], None, tmp_path, regroup=True)
    (tmp_path / DRIVES_FILE).write_bytes(remembered)  # as if the card had dropped the third
    card.paths[2].unlink()
    assert not asyncio.run(locate(card)).blank
    whole, further = choose_cards([], None, tmp_path)
    assert (whole.serial, whole.paths) == (card.serial, card.paths[:2])
    assert asyncio.run(locate(further)).blank == card.paths[2:]


def test_same_command_works_while_a_directory_is_late(tmp_path: Path) -> None:
    directories = files(tmp_path, "ab")
    for directory in directories:
        directory.mkdir()
    cards = choose_cards(directories, MIN_CAPACITY, tmp_path)
    before = labels(cards[0].paths[0])
    directories[1].rename(tmp_path / "late")
    assert choose_cards(directories, MIN_CAPACITY, tmp_path) == cards
    assert labels(cards[0].paths[0]) == before
    assert not directories[1].exists()


async def test_read_of_a_hung_drive_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(contents, "SILENCE_SECONDS", 0.05)
    os.mkfifo(tmp_path / "hung")
    with pytest.raises(DriveUnavailableError, match="does not answer"):
        await read_label(tmp_path / "hung")


@pytest.mark.parametrize("offset", [0, 510, 4096, 5 << 20, MIN_CAPACITY - 1])
def test_data_in_one_drive_leaves_all_unchanged(tmp_path: Path, offset: int) -> None:
    foreign = sparse_file(tmp_path / "foreign", MIN_CAPACITY)
    write_at(foreign, offset, b"x")
    before = foreign.read_bytes()
    with pytest.raises(ServerError, match=f"at byte {offset}"):
        choose_cards([tmp_path / "new", foreign], MIN_CAPACITY, tmp_path)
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


def test_small_devices_are_read_in_full_and_large_ones_in_bounded_time() -> None:
    assert sample_offsets(3 << 30) == list(range(0, 3 << 30, 64 << 10))
    offsets = sample_offsets(60 << 40)
    assert len(offsets) < 100_000
    assert {0, 7 << 40, (60 << 40) - (64 << 10)} <= set(offsets)
