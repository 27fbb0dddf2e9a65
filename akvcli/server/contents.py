"""Classifies a drive as a card, as blank, or as holding other data. Nothing here writes to a drive."""

from __future__ import annotations

import errno
import fcntl
import os
import re
import shutil
import struct
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from akvcli.server.errors import ServerError
from controlplane.base.backoff import Deadline
from controlplane.base.logging import get_logger
from controlplane.base.units import format_bytes

log = get_logger("drives")

# Magic, capacity, serial and alignment of `Superblock` in softcard/store/file_format.hpp.
# The card checks the other fields and the checksum.
_SUPERBLOCK = struct.Struct("<8s16xQ12x20sI4x")
_MAGIC = b"AKVCARD1"
_SERIAL = re.compile(r"[A-Za-z0-9._-]+")
_LABEL_BYTES = 256
_BLOCK_BYTES = 4096
_CHUNK_BYTES = 64 << 10
# Reading all of a 15 TB drive would take most of an hour, so only its ends are read in full.
_END_BYTES = 1 << 30
_MAX_SAMPLES = 65536
_PROGRESS_SECONDS = 5.0
_BLKID_SECONDS = 30.0
_BLKID_AMBIVALENT = 8
_BLKROGET = 0x125E  # linux/fs.h


@dataclass(frozen=True, slots=True)
class Label:
    """The parameters that a card has written to its drive. `capacity` is in bytes."""

    serial: str
    capacity: int
    direct: bool


def read_label(path: Path) -> Label | None:
    """Return the label of the card on a device or file, or None if it holds no card.

    Raises:
        OSError: The drive cannot be read.
    """
    with path.open("rb") as drive:
        block = drive.read(_BLOCK_BYTES)
    # fdisk and mkswap keep the first bytes of a drive, and write behind them.
    if len(block) < _BLOCK_BYTES or any(block[_LABEL_BYTES:]):
        return None
    magic, capacity, padded_serial, alignment = _SUPERBLOCK.unpack_from(block)
    serial = padded_serial.decode("latin-1").strip()
    if magic != _MAGIC or not _SERIAL.fullmatch(serial):
        return None
    return Label(serial, capacity, direct=alignment == _BLOCK_BYTES)


def holds_card(path: Path, serial: str) -> bool:
    """Return True if a device or file holds that card, whatever its size. Raises OSError as `read_label`."""
    label = read_label(path)
    return label is not None and label.serial == serial


def size_of(path: Path) -> int:
    """Return the size of a device or file in bytes."""
    with path.open("rb") as drive:
        return drive.seek(0, os.SEEK_END)


def is_read_only(device: Path) -> bool:
    """Return True if the kernel refuses writes to a device, whatever the mode of its node."""
    with device.open("rb") as drive:
        return any(fcntl.ioctl(drive, _BLKROGET, bytes(4)))


def is_busy(device: Path) -> bool:
    """Return True if a file system, volume, array or process has claimed a device or its partitions."""
    try:
        os.close(os.open(device, os.O_RDONLY | os.O_EXCL))
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        return True
    return False


def require_no_signature(path: Path) -> None:
    """Raise ServerError if blkid recognises the contents. mdadm and ZFS leave a card's label in place."""
    blkid = shutil.which("blkid") or shutil.which("blkid", path="/usr/sbin:/sbin")
    if blkid is None:
        if path.is_block_device():
            raise ServerError(f"cannot check {path} for other data without blkid; install util-linux")
        return
    command = [blkid, "-p", "-o", "value", "-s", "TYPE", "-s", "PTTYPE", str(path)]
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=_BLKID_SECONDS, check=False)
    except subprocess.TimeoutExpired:
        raise ServerError(f"{path} did not answer within {_BLKID_SECONDS:.0f} s; check the drive") from None
    if result.returncode == _BLKID_AMBIVALENT:
        raise _foreign_data(path, "several signatures")
    if signatures := result.stdout.split():
        raise _foreign_data(path, f"signature: {', '.join(signatures)}")


def require_blank(path: Path, start: int = 0) -> None:
    """Raise ServerError unless a file, or the ends and samples of a device, are zero from `start` on."""
    size = size_of(path)
    with path.open("rb") as drive:
        descriptor = drive.fileno()
        if path.is_block_device():
            offsets: Iterator[int] = (start + offset for offset in sample_offsets(size - start))
        else:
            offsets = _allocated_offsets(descriptor, start)
        next_progress = Deadline(_PROGRESS_SECONDS)
        for offset in offsets:
            if next_progress.expired:
                next_progress = Deadline(_PROGRESS_SECONDS)
                log.info("Still checking", drive=str(path), at=format_bytes(offset), of=format_bytes(size))
            chunk = os.pread(descriptor, _CHUNK_BYTES, offset)
            if chunk != bytes(len(chunk)):
                zeros = len(chunk) - len(chunk.lstrip(b"\0"))
                raise _foreign_data(path, f"at byte {offset + zeros}")


def sample_offsets(size: int) -> list[int]:
    """Return the offsets of the chunks to read from a device of `size` bytes."""
    chunks = range(0, size, _CHUNK_BYTES)
    end = _END_BYTES // _CHUNK_BYTES
    # A power of two, because partitions and volumes tend to start at round offsets.
    stride = 1 << (len(chunks) // _MAX_SAMPLES).bit_length()
    return sorted({*chunks[:end], *chunks[::stride], *chunks[-end:]})


def _allocated_offsets(descriptor: int, start: int) -> Iterator[int]:
    # Read-ahead would turn the preallocated rest of the file into data.
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_RANDOM)
    offset = start
    while True:
        try:
            offset = os.lseek(descriptor, offset, os.SEEK_DATA)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            return
        yield offset
        offset += _CHUNK_BYTES


def _foreign_data(path: Path, evidence: str) -> ServerError:
    if path.is_block_device():
        fix = (
            "device names can change at a reboot, so check with `lsblk -f`. To destroy the data, run "
            f"`wipefs -a {path} && blkdiscard {path}`, and add -z to blkdiscard if it is still refused"
        )
    else:
        fix = "name a new file or a directory"
    return ServerError(f"{path} holds other data ({evidence}) and was not changed; {fix}")
