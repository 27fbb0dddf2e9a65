"""The choice of drives, on loop devices."""

from __future__ import annotations

import asyncio
import os
import pwd
import stat
import struct
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from bench.drives import loop_device, sparse_file
from controlplane.server.drives.access import NODES, LocalDrives, Request
from controlplane.server.drives.inspection import inspect_drive
from controlplane.server.drives.listing import choose_cards
from controlplane.server.drives.plan import CardSpec
from controlplane.server.errors import ServerError
from tests.support.akv_command import run_akv
from tests.support.loop_devices import write_at
from tests.support.server_drives import drive_file, find_drives, found_paths, start_cards

pytestmark = pytest.mark.root

SIZE = 32 << 20


@pytest.fixture
def device(tmp_path: Path) -> Iterator[Path]:
    with loop_device(sparse_file(tmp_path / "image", SIZE)) as path:
        yield path


def make_swap(device: Path) -> None:
    subprocess.run(["mkswap", device], check=True, timeout=60)


def make_partition_table(device: Path) -> None:
    write_at(device, 446, struct.pack("<4xB3xII48xH", 0x83, 2048, 4096, 0xAA55))


def make_raid_member(device: Path) -> None:
    """Write the start of an md 0.90 superblock, which is at the end of a device."""
    write_at(device, SIZE - (64 << 10), struct.pack("<III20xI", 0xA92B4EFC, 0, 90, 1024))


@pytest.mark.parametrize("reuse", [make_swap, make_partition_table, make_raid_member])
@pytest.mark.gate
def test_former_card_with_other_data_is_refused(
    device: Path, tmp_path: Path, reuse: Callable[[Path], None]
) -> None:
    [card] = choose_cards([device], None, tmp_path)
    start_cards([card], tmp_path)
    reuse(device)
    before = device.read_bytes()
    with pytest.raises(ServerError, match="holds other data"):
        choose_cards([device], None, tmp_path)
    assert not found_paths(card)
    assert device.read_bytes() == before


def test_remembered_device_grows_under_a_new_name_but_only_into_blank_space(
    device: Path, tmp_path: Path
) -> None:
    link = tmp_path / "link"
    link.symlink_to(device)
    [card] = choose_cards([link], SIZE // 2, tmp_path)
    start_cards([card], tmp_path)
    with loop_device(sparse_file(tmp_path / "other", SIZE // 2)) as other:
        link.unlink()
        link.symlink_to(other)
        write_at(device, SIZE * 3 // 4, b"x")
        for capacity, cause in ((2 * SIZE, "has space for 32 MiB"), (SIZE, f"at byte {SIZE * 3 // 4}")):
            with capture_logs() as events:
                [kept] = choose_cards([], capacity, tmp_path)
            assert kept.capacity == card.capacity
            assert cause in events[0]["error"]

        write_at(device, SIZE * 3 // 4, b"\0")
        [grown] = choose_cards([], SIZE, tmp_path)
        assert (grown.serial, grown.drive_ids, grown.capacity) == (card.serial, card.drive_ids, SIZE)
        assert not any(other.read_bytes())


def test_data_behind_a_zeroed_head_is_refused(device: Path, tmp_path: Path) -> None:
    write_at(device, SIZE // 3, b"x")
    with pytest.raises(ServerError, match=f"at byte {SIZE // 3}"):
        choose_cards([device], None, tmp_path)


@pytest.mark.parametrize("reuse", [None, make_partition_table, make_raid_member])
def test_force_formats_random_bytes_and_exits(
    device: Path, tmp_path: Path, reuse: Callable[[Path], None] | None
) -> None:
    write_at(device, 0, os.urandom(SIZE))
    if reuse:
        reuse(device)
    with pytest.raises(ServerError, match="--force"):
        choose_cards([device], None, tmp_path)
    assert run_akv("serve", "--force", "--dir", tmp_path / "state", device) == 0
    assert not (tmp_path / "state").exists()
    assert start_cards(choose_cards([device], SIZE // 2, tmp_path), tmp_path) == [f"{device.name} empty"]
    assert start_cards(choose_cards([device], SIZE, tmp_path), tmp_path) == [f"{device.name} kept"]
    assert asyncio.run(inspect_drive(device)).capacity == SIZE

    make_raid_member(device)
    with pytest.raises(ServerError, match="holds other data"):
        choose_cards([device], None, tmp_path)


@pytest.mark.parametrize("problem", ["mounted", "open", "under a loop device", "file", "typo"])
def test_force_changes_no_device_if_one_is_busy_or_wrong(device: Path, tmp_path: Path, problem: str) -> None:
    make_swap(device)
    image = sparse_file(tmp_path / "busy", SIZE)
    subprocess.run(["mkfs.ext4", "-q", image], check=True, timeout=60)
    before = (device.read_bytes(), image.read_bytes())
    with loop_device(image) as busy, ExitStack() as stack:
        if problem == "mounted":
            (tmp_path / "mount").mkdir()
            subprocess.run(["mount", "-o", "ro,noload", busy, tmp_path / "mount"], check=True, timeout=60)
            stack.callback(subprocess.check_call, ["umount", str(busy)], timeout=60)
        elif problem == "open":
            stack.enter_context(busy.open("rb"))
        elif problem == "under a loop device":
            stack.enter_context(loop_device(busy))
        second = {"file": image, "typo": Path("/dev/nvem1n1")}.get(problem, busy)
        assert run_akv("serve", "--force", device, second) == 2
    assert (device.read_bytes(), image.read_bytes()) == before


def test_claimed_blank_device_is_refused(device: Path, tmp_path: Path) -> None:
    with open(os.open(device, os.O_RDONLY | os.O_EXCL), "rb"), pytest.raises(ServerError, match="in use"):
        choose_cards([device], None, tmp_path)


def test_card_is_found_when_its_name_belongs_to_another_device(device: Path, tmp_path: Path) -> None:
    [card] = choose_cards([device], None, tmp_path)
    with loop_device(sparse_file(tmp_path / "other", SIZE)) as other:
        moved = replace(card, drives=(replace(card.drives[0], path=other),))
        assert found_paths(moved) == [device]


def test_lent_device_keeps_its_inode_and_is_closed_between_cards(device: Path, tmp_path: Path) -> None:
    user = pwd.getpwnam("nobody")
    link = tmp_path / "by-path"
    link.symlink_to(device)

    def lent_inode(spec: CardSpec) -> int:
        drives = LocalDrives(spec, [spec], user)
        [descriptor] = asyncio.run(drives(Request.OPEN)).descriptors
        assert os.fstat(descriptor).st_uid == user.pw_uid
        os.chmod(f"/proc/self/fd/{descriptor}", 0o666)
        asyncio.run(drives(Request.CLOSE))
        status = os.fstat(descriptor)
        os.close(descriptor)
        assert (status.st_uid, stat.S_IMODE(status.st_mode), status.st_nlink) == (0, 0o600, 1)
        return status.st_ino

    first = lent_inode(choose_cards([device], None, tmp_path)[0])
    subprocess.run(["blkdiscard", "--force", device], check=True, timeout=60)
    (tmp_path / "drives.json").unlink()
    assert lent_inode(choose_cards([link], None, tmp_path)[0]) == first
    assert NODES.stat().st_mode & 0o077 == 0
    assert device.stat().st_uid == 0


def test_missing_drive_is_identified_after_the_names_have_changed(tmp_path: Path) -> None:
    lost, kept = (sparse_file(tmp_path / name, SIZE) for name in ("lost", "kept"))
    with loop_device(lost) as first, loop_device(kept) as second:
        [card] = choose_cards([first, second], None, tmp_path)
    with loop_device(kept) as renamed:
        drives = find_drives(card)
    assert list(drives.ids) == [str(renamed)]
    assert list(drives.absent) == [f"{first} ({lost})"]


def test_erased_device_is_formatted_unasked_only_at_a_stable_path(device: Path, tmp_path: Path) -> None:
    link = tmp_path / "by-path"
    link.symlink_to(device)
    [by_kernel_name] = choose_cards([device], None, tmp_path)
    [by_link] = choose_cards([link], None, tmp_path)
    write_at(device, 0, bytes(SIZE))
    assert found_paths(by_link) == [link]
    assert not found_paths(by_kernel_name)
    assert "name the drives again" in str(find_drives(by_kernel_name).absent)

    write_at(device, SIZE // 3, b"x")
    assert "holds other data" in str(find_drives(by_link).absent)


def test_labelled_drive_has_priority_over_a_blank_drive_at_its_link(device: Path, tmp_path: Path) -> None:
    link = tmp_path / "by-path"
    link.symlink_to(device)
    [card] = choose_cards([link], None, tmp_path)
    with loop_device(sparse_file(tmp_path / "blank", SIZE)) as blank:
        link.unlink()
        link.symlink_to(blank)
        assert found_paths(card) == [device]


@pytest.mark.parametrize("folder", ["", "akv"])
def test_directory_is_filled_again_only_while_it_is_mounted(tmp_path: Path, folder: str) -> None:
    mount = tmp_path / "mount"
    mount.mkdir()
    directory = mount / folder

    @contextmanager
    def new_file_system() -> Iterator[None]:
        subprocess.run(["mount", "-t", "tmpfs", "drive", mount], check=True, timeout=60)
        try:
            yield
        finally:
            subprocess.run(["umount", mount], check=True, timeout=60)

    with new_file_system():
        directory.mkdir(exist_ok=True)
        [card] = choose_cards([directory], SIZE, tmp_path)
    assert choose_cards([directory], SIZE, tmp_path) == choose_cards([], None, tmp_path) == [card]
    assert "mount it" in str(find_drives(card).absent)
    assert not any(mount.iterdir())
    with new_file_system():
        assert found_paths(card) == [directory / "akv.card"]


def test_read_only_device_leaves_the_other_drives_unchanged(tmp_path: Path) -> None:
    image = sparse_file(tmp_path / "image", SIZE)
    with loop_device(image, "--read-only") as device, pytest.raises(ServerError, match="read-only"):
        choose_cards([tmp_path, device], SIZE, tmp_path)
    assert list(tmp_path.iterdir()) == [image]


@pytest.mark.gate
def test_drive_that_has_become_read_only_is_left_out(device: Path, tmp_path: Path) -> None:
    image = sparse_file(tmp_path / "worn", SIZE)
    with loop_device(image) as worn:
        cards = choose_cards([device, worn], None, tmp_path)
        start_cards(cards, tmp_path)
    with loop_device(image, "--read-only"):
        assert start_cards(cards, tmp_path) == [f"{device.name} empty"]
        assert start_cards(cards, tmp_path) == [f"{device.name} kept"]


def test_sector_size_is_named_if_it_is_too_large(tmp_path: Path) -> None:
    image = sparse_file(tmp_path / "image", SIZE)
    with loop_device(image, "--sector-size=4096") as device:
        assert start_cards(choose_cards([device], None, tmp_path), tmp_path) == [f"{device.name} empty"]
        (tmp_path / "drives.json").unlink()
        if subprocess.run(["losetup", "--sector-size=16384", device], check=False, timeout=60).returncode:
            pytest.skip("sectors that are larger than a page need Linux 6.15")
        with pytest.raises(ServerError, match="sector size of 16384"):
            choose_cards([device], None, tmp_path)


@pytest.mark.parametrize(
    ("size", "offset"),
    [(3 << 30, (3 << 29) + 70_000), (1 << 40, (1 << 30) - 1), (1 << 40, 3 << 38), (1 << 40, (1 << 40) - 1)],
)
def test_small_devices_are_read_in_full_and_large_devices_are_sampled(
    tmp_path: Path, size: int, offset: int
) -> None:
    image = sparse_file(tmp_path / "image", size)
    write_at(image, offset, b"x")
    with loop_device(image) as device, pytest.raises(ServerError, match=f"at byte {offset}"):
        choose_cards([device], None, tmp_path)


def test_added_device_gets_the_capacity_of_its_equals(device: Path, tmp_path: Path) -> None:
    start_cards(choose_cards([device], SIZE // 2, tmp_path), tmp_path)
    with loop_device(sparse_file(tmp_path / "added", SIZE)) as added:
        assert [card.capacity for card in choose_cards([device, added], None, tmp_path)] == [SIZE]


@pytest.mark.parametrize("fault", ["frozen", "error"])
def test_file_system_that_stops_writing_is_left_out(device: Path, tmp_path: Path, fault: str) -> None:
    def run(*command: str | Path) -> None:
        subprocess.run(command, check=True, timeout=60)

    mount = tmp_path / "mount"
    mount.mkdir()
    run("mkfs.ext4", "-q", "-e", "remount-ro", device)
    with ExitStack() as stack:
        run("mount", device, mount)
        stack.callback(run, "umount", "--lazy", mount)
        paths = [drive_file(tmp_path / "a"), drive_file(mount / "b")]
        cards = choose_cards(paths, SIZE // 2, tmp_path)
        assert start_cards(cards, tmp_path) == ["ab empty"]
        if fault == "frozen":
            run("fsfreeze", "--freeze", mount)
            stack.callback(run, "fsfreeze", "--unfreeze", mount)
        else:
            Path("/sys/fs/ext4", device.name, "trigger_fs_error").write_text("test")
        assert choose_cards(paths, None, tmp_path) == cards
        assert start_cards(cards, tmp_path) == ["a empty"]
