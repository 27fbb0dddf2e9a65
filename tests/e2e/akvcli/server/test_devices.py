"""The choice of drives, on loop devices."""

from __future__ import annotations

import os
import struct
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from akvcli.server.drives import choose_drives, locate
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
    [drive] = choose_drives([device], None, tmp_path)
    reuse(device)
    before = device.read_bytes()
    with pytest.raises(ServerError, match="holds other data"):
        choose_drives([device], None, tmp_path)
    with pytest.raises(ServerError):
        locate(drive)
    assert device.read_bytes() == before


def test_data_behind_a_zeroed_head_is_refused(device: Path, tmp_path: Path) -> None:
    write_at(device, SIZE // 3, b"x")
    with pytest.raises(ServerError, match=f"at byte {SIZE // 3}"):
        choose_drives([device], None, tmp_path)


def test_claimed_blank_device_is_refused(device: Path, tmp_path: Path) -> None:
    with open(os.open(device, os.O_RDONLY | os.O_EXCL), "rb"), pytest.raises(ServerError, match="in use"):
        choose_drives([device], None, tmp_path)


def test_card_is_found_when_its_name_belongs_to_another_device(device: Path, tmp_path: Path) -> None:
    [drive] = choose_drives([device], None, tmp_path)
    with loop_device(sparse_file(tmp_path / "other", SIZE)) as other:
        assert locate(replace(drive, path=other)) == device


def test_read_only_device_leaves_the_other_drives_unchanged(tmp_path: Path) -> None:
    image = sparse_file(tmp_path / "image", SIZE)
    with loop_device(image, "--read-only") as device, pytest.raises(ServerError, match="read-only"):
        choose_drives([tmp_path / "new", device], SIZE, tmp_path)
    assert list(tmp_path.iterdir()) == [image]
