"""Inspects the contents of drives with `akv-softcard` and `blkid`, and labels blank drives.

Child processes do this work, because a process that waits for a hung drive cannot even exit.
"""

from __future__ import annotations

import asyncio
import errno
import json
import os
import secrets
import shutil
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass
from pathlib import Path

from controlplane.base.backoff import Deadline
from controlplane.base.logging import get_logger
from controlplane.base.programs import find_program
from controlplane.server.drives.files import descriptor_path, open_drive
from controlplane.server.errors import DriveUnavailableError, ServerError

log = get_logger("drives")

# A drive counts as hung after this long without progress. The value equals a card's I/O timeout.
SILENCE_SECONDS = 10.0
_POLL_SECONDS = 0.01
_BLKID_AMBIVALENT = 8
# Each child gets the opened drive as its standard input, because another user may replace the drive's path.
_DRIVE = str(descriptor_path(0))
# A volume that is full, or that keeps no file times, has not stopped working.
_HARMLESS_TOUCH_ERRORS = tuple(map(os.strerror, (errno.ENOSPC, errno.EDQUOT, errno.ENOSYS, errno.EOPNOTSUPP)))

# Killed child processes, by drive. A killed child exits only when its I/O completes, and no new child is
# started for the drive until then.
_killed: dict[Path, subprocess.Popen[bytes]] = {}


@dataclass(frozen=True, slots=True)
class Contents:
    """The report of `akv-softcard inspect` (softcard/cli/inspect.hpp). The defaults describe a new file."""

    size: int = 0
    direct: bool = False
    in_use: bool = False
    id: int | None = None
    serial: str | None = None
    format_number: int = 0
    width: int = 0
    capacity: int = 0
    data_at: int | None = None
    disk: str | None = None
    other_format: str | None = None
    aligned: bool = True
    epoch: int = 0
    watermark: int = 0
    fits_rdma: bool = True
    growth_limit: int | None = None
    max_age: int = 0


@dataclass(frozen=True, slots=True)
class Usage:
    """The report of `akv-softcard count`."""

    values: int
    bytes: int


async def inspect_drive(path: Path, *options: str, descriptor: int | None = None) -> Contents:
    """Run `akv-softcard inspect` on a drive, with `options` as further arguments.

    If the caller has already opened the drive, `descriptor` is the result of `open_drive`.

    Raises:
        DriveUnavailableError: The drive cannot be read, or hangs.
        OSError: `open_drive` has failed.
    """
    return Contents(**json.loads(await _ask_card(path, "inspect", *options, descriptor=descriptor)))


async def count_blocks(drives: Sequence[Path]) -> Usage:
    """Count the blocks on all drives of one card. See `inspect_drive` for errors."""
    with ExitStack() as stack:
        others = [stack.enter_context(open_drive(path)) for path in drives[1:]]
        command = (find_program("akv-softcard"), "count", _DRIVE, *map(str, map(descriptor_path, others)))
        code, line = await _run(drives[0], *command, inherited=others)
    if code != 0:
        raise DriveUnavailableError(line.removeprefix("akv-softcard: "))
    return Usage(**json.loads(line))


def new_drive_id() -> int:
    return secrets.randbits(52) + 1  # JSON tools keep integers exact up to 53 bits.


async def label_drive(
    path: Path, *options: str, descriptor: int | None = None, drive_id: int | None = None
) -> int:
    """Write a `new_drive_id` to a blank drive, and return it. See `inspect_drive` for arguments and errors.

    Later starts identify the drive by the id, even if its path changes.
    """
    drive_id = drive_id or new_drive_id()
    await _ask_card(path, "label", str(drive_id), "--descriptor=0", *options, descriptor=descriptor)
    return drive_id


async def mark_drive(path: Path, watermark: int, *, descriptor: int) -> None:
    """Raise the watermark on the drive of a stopped card. See `inspect_drive` for arguments and errors."""
    await _ask_card(path, "mark", str(watermark), "--descriptor=0", descriptor=descriptor)


async def erase_signatures(device: Path) -> None:
    """Erase every signature that blkid would find. wipefs refuses a device that is mounted or claimed."""
    wipefs = _system_program("wipefs")
    if wipefs is None:
        raise ServerError(f"cannot format {device} without wipefs; install util-linux")
    code, line = await _run(device, wipefs, "--all", _DRIVE)
    if code != 0:
        raise ServerError(f"cannot format {device}: {line}")


async def require_file_system_writes(path: Path) -> None:
    """Raise DriveUnavailableError if a file system is frozen or has stopped writing after an error."""
    code, line = await _run(path, "env", "LC_ALL=C", "touch", "--no-create", _DRIVE)
    if code != 0 and not line.endswith(_HARMLESS_TOUCH_ERRORS):
        raise DriveUnavailableError(f"{path}: {line.rpartition(': ')[2]}")


def require_idle(path: Path, contents: Contents) -> None:
    if not contents.in_use:
        return
    if path.is_block_device():
        raise ServerError(f"{path} is in use by a file system, an array, a program or I/O that hangs")
    raise ServerError(
        f"{path} is in use by a server on this or another machine, or by I/O that hangs; stop that server, "
        "or give each server its own directory"
    )


async def require_no_foreign_data(path: Path, *, scan: bool) -> None:
    """Raise ServerError if blkid finds a signature, or if `scan` finds data outside the card's area.

    A labelled drive needs this check too, because mdadm and ZFS leave a card's label in place.
    """
    is_device = path.is_block_device()  # noqa: ASYNC240 - stat of a device node does not access the drive
    evidence = None
    if blkid := _system_program("blkid"):
        code, found = await _run(path, blkid, "-p", "-o", "value", "-s", "TYPE", "-s", "PTTYPE", _DRIVE)
        if code == _BLKID_AMBIVALENT:
            evidence = "several signatures"
        elif code == 0 and found:
            evidence = f"signature: {found}"
    elif is_device:
        raise ServerError(f"cannot check {path} for other data without blkid; install util-linux")
    if scan and evidence is None:
        contents = await inspect_drive(path, "--scan")
        if contents.id is None:
            require_idle(path, contents)
        if contents.data_at is not None:
            evidence = f"at byte {contents.data_at}"
    if evidence is None:
        return
    fix = "name an empty file or a directory"
    if is_device:
        fix = (
            "device names can change at a reboot, so check with `lsblk -f`. To destroy the data, run "
            f"`akv serve --force {path}` once"
        )
    raise ServerError(f"{path} holds other data ({evidence}) and was not changed; {fix}")


def _system_program(name: str) -> str | None:
    return shutil.which(name) or shutil.which(name, path="/usr/sbin:/sbin")


async def _ask_card(path: Path, command: str, *arguments: str, descriptor: int | None) -> str:
    program = find_program("akv-softcard")
    code, line = await _run(path, program, command, _DRIVE, *arguments, descriptor=descriptor)
    if code != 0:
        raise DriveUnavailableError(line.removeprefix("akv-softcard: ") or f"{path}: exit code {code}")
    return line


async def _run(
    path: Path, *command: str, descriptor: int | None = None, inherited: Sequence[int] = ()
) -> tuple[int, str]:
    """Run a command that accesses the drive as `_DRIVE`, and return its exit code and last output line.

    Raises:
        DriveUnavailableError: The command printed nothing for `SILENCE_SECONDS`, or an earlier command is
            still blocked on the drive.
    """
    hung = DriveUnavailableError(f"{path}: the drive does not answer")
    if path in _killed and _killed[path].poll() is None:
        raise hung
    # Use Popen, because an asyncio subprocess must exit before its event loop closes, and this child may
    # hang.
    with open_drive(path) if descriptor is None else nullcontext(descriptor) as drive:
        child = subprocess.Popen(  # noqa: ASYNC220
            command, stdin=drive, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, pass_fds=inherited
        )
    assert child.stdout is not None
    os.set_blocking(child.stdout.fileno(), False)
    output = b""
    deadline = Deadline(SILENCE_SECONDS)
    try:
        while (code := child.poll()) is None:
            if more := child.stdout.read():
                output += more
                deadline = Deadline(SILENCE_SECONDS)
                if more.strip().isdigit():
                    log.info("Checking that the drive is blank", drive=str(path), at_byte=int(more))
            if deadline.expired:
                raise hung
            await asyncio.sleep(_POLL_SECONDS)
        output += child.stdout.read() or b""
        return code, output.decode(errors="replace").strip().rpartition("\n")[2].replace(_DRIVE, str(path))
    finally:
        child.stdout.close()
        if child.poll() is None:
            child.kill()
            _killed[path] = child
