"""The choice of drives, on loop devices."""

from __future__ import annotations

import asyncio
import os
import pwd
import stat
import struct
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from akvcli.server.claim import choose_cards
from akvcli.server.drive_access import NODES, LocalDrives
from akvcli.server.drives import CardSpec, locate
from akvcli.server.errors import ServerError
from tests.support.loop_devices import loop_device, sparse_file, write_at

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
def test_former_card_with_other_data_is_refused(
    device: Path, tmp_path: Path, reuse: Callable[[Path], None]
) -> None:
    [card] = choose_cards([device], None, tmp_path)
    reuse(device)
    before = device.read_bytes()
    with pytest.raises(ServerError, match="holds other data"):
        choose_cards([device], None, tmp_path)
    assert not asyncio.run(locate(card)).needed
    assert device.read_bytes() == before


def test_data_behind_a_zeroed_head_is_refused(device: Path, tmp_path: Path) -> None:
    write_at(device, SIZE // 3, b"x")
    with pytest.raises(ServerError, match=f"at byte {SIZE // 3}"):
        choose_cards([device], None, tmp_path)


def test_claimed_blank_device_is_refused(device: Path, tmp_path: Path) -> None:
    with open(os.open(device, os.O_RDONLY | os.O_EXCL), "rb"), pytest.raises(ServerError, match="in use"):
        choose_cards([device], None, tmp_path)


def test_card_is_found_when_its_name_belongs_to_another_device(device: Path, tmp_path: Path) -> None:
    [card] = choose_cards([device], None, tmp_path)
    with loop_device(sparse_file(tmp_path / "other", SIZE)) as other:
        moved = replace(card, drives=(replace(card.drives[0], path=other),))
        assert asyncio.run(locate(moved)).needed == [device]


def test_lent_device_keeps_its_inode_and_is_closed_between_cards(device: Path, tmp_path: Path) -> None:
    user = pwd.getpwnam("nobody")
    link = tmp_path / "by-path"
    link.symlink_to(device)

    def lent_inode(spec: CardSpec) -> int:
        drives = LocalDrives(spec, user=user)
        asyncio.run(drives.locate())
        [descriptor] = asyncio.run(drives.open()).values()
        assert os.fstat(descriptor).st_uid == user.pw_uid
        os.chmod(f"/proc/self/fd/{descriptor}", 0o666)
        drives.close()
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
        location = asyncio.run(locate(card))
    assert location.needed == [renamed]
    assert [drive.name for drive in location.absent] == [f"{first} ({lost})"]


def test_erased_device_is_formatted_unasked_only_at_a_stable_path(device: Path, tmp_path: Path) -> None:
    link = tmp_path / "by-path"
    link.symlink_to(device)
    [by_kernel_name] = choose_cards([device], None, tmp_path)
    [by_link] = choose_cards([link], None, tmp_path)
    write_at(device, 0, bytes(SIZE))
    assert asyncio.run(locate(by_link)).blank == [link]
    location = asyncio.run(locate(by_kernel_name))
    assert not location.needed
    assert "name the drives again" in location.absent[by_kernel_name.drives[0]]

    write_at(device, SIZE // 3, b"x")
    assert "holds other data" in asyncio.run(locate(by_link)).absent[by_link.drives[0]]


def test_directory_is_filled_again_only_while_it_is_mounted(tmp_path: Path) -> None:
    directory = tmp_path / "mount"
    directory.mkdir()

    @contextmanager
    def new_file_system() -> Iterator[None]:
        subprocess.run(["mount", "-t", "tmpfs", "drive", directory], check=True, timeout=60)
        try:
            yield
        finally:
            subprocess.run(["umount", directory], check=True, timeout=60)

    with new_file_system():
        [card] = choose_cards([directory], SIZE, tmp_path)
    assert choose_cards([directory], SIZE, tmp_path) == choose_cards([], None, tmp_path) == [card]
    assert "mount it" in asyncio.run(locate(card)).absent[card.drives[0]]
    assert not any(directory.iterdir())
    with new_file_system():
        assert asyncio.run(locate(card)).blank == card.paths


def test_read_only_device_leaves_the_other_drives_unchanged(tmp_path: Path) -> None:
    image = sparse_file(tmp_path / "image", SIZE)
    with loop_device(image, "--read-only") as device, pytest.raises(ServerError, match="read-only"):
        choose_cards([tmp_path / "new", device], SIZE, tmp_path)
    assert list(tmp_path.iterdir()) == [image]
