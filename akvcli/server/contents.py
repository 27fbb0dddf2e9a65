"""Classifies a drive as part of a card, as blank, or as holding other data. Nothing here writes to a drive.

Child processes do the reading, because a process that waits for a hung drive cannot even exit.
"""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import re
import shutil
import struct
import subprocess
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from akvcli.server import scan
from akvcli.server.errors import DriveUnavailableError, ServerError
from controlplane.base.backoff import Deadline
from controlplane.base.logging import get_logger
from controlplane.base.trusted_paths import resolve_trusted
from controlplane.base.units import format_bytes

log = get_logger("drives")

# The fields of `Label`, and the magic, in `Superblock` of softcard/store/file_format.hpp.
# The card checks the other fields and the checksum.
_SUPERBLOCK = struct.Struct("<8s16xQQ4x20sI4xQI4xHH")
_MAGIC = b"AKVCARD1"
# A serial names a directory, so it must not start with a dot.
_SERIAL = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._-]*")
_LABEL_BYTES = 256
_BLOCK_BYTES = 4096
# As long as a card waits for one I/O.
SILENCE_SECONDS = 10.0
_POLL_SECONDS = 0.01
_PROGRESS_SECONDS = 5.0
_BLKID_AMBIVALENT = 8
_BLKROGET = 0x125E  # linux/fs.h

# Killed readers, by drive. One ends only when its I/O does, and no other is started until then.
_killed: dict[Path, subprocess.Popen[bytes]] = {}


@dataclass(frozen=True, slots=True)
class Label:
    """A card's label on one of its drives.

    Attributes:
        capacity: Bytes that the card uses of each drive.
        salt: Equal on the drives that were formatted together.
        format_number: Rises whenever the card starts empty, to at least the Unix time in microseconds.
        regroup: `akv-softcard serve --regroup` must exceed this to take the drive.
        position: The drive's place among the `width` drives of its format.
    """

    serial: str
    capacity: int
    direct: bool
    salt: int
    format_number: int
    regroup: int
    position: int
    width: int


def members_of(labels: Mapping[Path, Label]) -> dict[Path, Label]:
    """Given drives with one serial, return those of the newest format. The card has dropped the others."""
    sets: dict[tuple[int, int], dict[Path, Label]] = {}
    for path, label in labels.items():
        sets.setdefault((label.format_number, label.salt), {})[path] = label

    def rank(key: tuple[int, int]) -> tuple[int, bool, int]:
        """As `find_newest_set` in softcard/store/card_layout.cpp."""
        return key[0], is_whole(sets[key].values()), len(sets[key])

    return sets[max(sets, key=rank)] if sets else {}


def is_whole(members: Collection[Label]) -> bool:
    """Return True if these are all the drives of one format."""
    return any(len(members) >= label.width for label in members)


async def read_label(path: Path) -> Label | None:
    """Return the label on a device or file, or None if it has none. Raises DriveUnavailableError."""
    command = ["dd", f"if={path}", f"bs={_BLOCK_BYTES}", "count=1", "status=none"]
    is_device = path.is_block_device()  # noqa: ASYNC240 - a node's metadata is not on its drive
    if is_device:
        command.append("iflag=direct")  # The page cache would answer for a dead drive.
    code, block = await _run_reader(path, command)
    if code != 0 or (is_device and not block):
        raise DriveUnavailableError(f"{path}: the drive is missing or unreadable")
    # fdisk and mkswap keep the first bytes of a drive, and write behind them.
    if len(block) < _BLOCK_BYTES or any(block[_LABEL_BYTES:]):
        return None
    magic, capacity, salt, padded_serial, alignment, *membership = _SUPERBLOCK.unpack_from(block)
    serial = padded_serial.decode("latin-1").strip()
    if magic != _MAGIC or not _SERIAL.fullmatch(serial):
        return None
    return Label(serial, capacity, alignment == _BLOCK_BYTES, salt, *membership)


def size_of(path: Path) -> int:
    """Return the size of a device or file in bytes."""
    with path.open("rb") as drive:
        return drive.seek(0, os.SEEK_END)


def require_writable(path: Path) -> None:
    """Raise ServerError if the kernel refuses writes to a device, whatever the mode of its node."""
    if not path.is_block_device():
        return
    with path.open("rb") as drive:
        if any(fcntl.ioctl(drive, _BLKROGET, bytes(4))):
            raise ServerError(f"{path} is read-only; run `blockdev --setrw {path}`, or name another drive")


def require_idle(path: Path) -> None:
    """Raise ServerError if a file system, volume, array or process has claimed a device or its partitions."""
    if not path.is_block_device():
        return
    try:
        os.close(os.open(path, os.O_RDONLY | os.O_EXCL))
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        raise ServerError(
            f"{path} is in use: mounted, part of a volume or array, or held by a program or by I/O that "
            f"hangs; see `lsblk {path}`"
        ) from None


async def require_no_signature(path: Path) -> None:
    """Raise ServerError if blkid recognises the contents. mdadm and ZFS leave a card's label in place."""
    blkid = shutil.which("blkid") or shutil.which("blkid", path="/usr/sbin:/sbin")
    if blkid is None:
        if path.is_block_device():  # noqa: ASYNC240
            raise ServerError(f"cannot check {path} for other data without blkid; install util-linux")
        return
    command = [blkid, "-p", "-o", "value", "-s", "TYPE", "-s", "PTTYPE", str(path)]
    code, output = await _run_reader(path, command)
    if code == _BLKID_AMBIVALENT:
        raise _foreign_data(path, "several signatures")
    if signatures := output.decode(errors="replace").split():
        raise _foreign_data(path, f"signature: {', '.join(signatures)}")


async def require_zeros(path: Path, start: int = 0) -> None:
    """Raise ServerError unless a file, or the ends and samples of a device, are zero from `start` on."""
    next_progress = Deadline(_PROGRESS_SECONDS)

    def report(output: bytes) -> None:
        nonlocal next_progress
        if next_progress.expired and (offset := output.split()[-1]).isdigit():
            next_progress = Deadline(_PROGRESS_SECONDS)
            log.info("Still checking", drive=str(path), at=format_bytes(int(offset)))

    command = [sys.executable, "-I", "-S", "-B", scan.__file__, str(path), str(start)]
    code, output = await _run_reader(path, command, report)
    if code != 0:
        raise DriveUnavailableError(f"{path}: parts of the drive are unreadable")
    if b"blank" not in output:
        raise _foreign_data(path, f"at byte {int(output.split()[-1])}")


async def require_blank(path: Path) -> None:
    """Raise ServerError unless a drive may be formatted."""
    require_idle(path)
    await require_no_signature(path)
    log.info("Checking that the drive is blank", drive=str(path))
    await require_zeros(path)


async def _run_reader(
    path: Path, command: Sequence[str], progress: Callable[[bytes], None] | None = None
) -> tuple[int, bytes]:
    """Return the exit code and the output of a command that reads `path`.

    Raises:
        DriveUnavailableError: It was silent for SILENCE_SECONDS, or an earlier one still hangs.
        UntrustedPathError: Another user controls the way to it.
    """
    resolve_trusted(path)
    hung = DriveUnavailableError(f"{path}: the drive does not answer")
    if path in _killed and _killed[path].poll() is None:
        raise hung
    # asyncio's subprocesses must end before their loop does.
    reader = subprocess.Popen(  # noqa: ASYNC220
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, bufsize=0
    )
    assert reader.stdout is not None
    os.set_blocking(reader.stdout.fileno(), False)
    output = b""
    deadline = Deadline(SILENCE_SECONDS)
    try:
        while (code := reader.poll()) is None:
            if more := reader.stdout.read():
                output += more
                deadline = Deadline(SILENCE_SECONDS)
                if progress is not None:
                    progress(output)
            if deadline.expired:
                raise hung
            await asyncio.sleep(_POLL_SECONDS)
        return code, output + (reader.stdout.read() or b"")
    finally:
        reader.stdout.close()
        if reader.poll() is None:
            reader.kill()
            _killed[path] = reader


def _foreign_data(path: Path, evidence: str) -> ServerError:
    if path.is_block_device():
        fix = (
            "device names can change at a reboot, so check with `lsblk -f`. To destroy the data, run "
            f"`wipefs -a {path} && blkdiscard {path}`, and add -z to blkdiscard if it is still refused"
        )
    else:
        fix = "name a new file or a directory"
    return ServerError(f"{path} holds other data ({evidence}) and was not changed; {fix}")
