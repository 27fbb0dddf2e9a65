"""`akv serve --force`: formats devices whatever they hold."""

from __future__ import annotations

import glob
import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from controlplane.base.trusted_paths import require_trusted
from controlplane.server.drives import inspection
from controlplane.server.drives.access import BLOCK_DEVICES
from controlplane.server.drives.listing import require_writable
from controlplane.server.errors import ServerError


async def format_devices(devices: Sequence[Path]) -> None:
    """Erase the signatures of the devices, and label them as akv's. The list of drives is not changed.

    Raises:
        ServerError: A path is not an idle, writable block device, in which case no device was changed. Also
            raised if a write fails.
        OSError: Another user controls a path.
    """
    if not devices:
        raise ServerError("--force formats only the devices on its command line; name them")
    named: set[int] = set()
    for device in devices:
        if not device.is_block_device():
            raise ServerError(f"--force: {device} is not a block device; `lsblk` lists them")
        require_writable(require_trusted(device))
        numbers = _device_numbers(device)
        if numbers & named:
            raise ServerError(f"--force: {device} overlaps another of the devices; name only one of them")
        named |= numbers
        inspection.require_idle(device, await inspection.inspect_drive(device, "--scan"))
        _require_closed(device, numbers)
    for device in devices:
        await inspection.erase_signatures(device)
        await inspection.label_drive(device, "--force")


def _device_numbers(device: Path) -> set[int]:
    """Return the device numbers of a device and its partitions."""
    number = device.stat().st_rdev
    partitions = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").glob("*/partition")
    pairs = (partition.with_name("dev").read_text().split(":") for partition in partitions)
    return {number, *(os.makedev(int(major), int(minor)) for major, minor in pairs)}


def _require_closed(device: Path, numbers: set[int]) -> None:
    """Raise ServerError if a device is open without an exclusive claim, as by QEMU or a loop device."""
    users = {link: f"the process {Path(link).parts[2]}" for link in glob.glob("/proc/[0-9]*/fd/*")}
    for file in BLOCK_DEVICES.glob("*/loop/backing_file"):
        with suppress(OSError):
            users[file.read_text().strip()] = file.parents[1].name
    for path, user in users.items():
        with suppress(OSError):
            # Examine only names in /dev, because `stat` can hang on a network file system.
            name = os.readlink(path) if path.startswith("/proc/") else path
            if not name.startswith("/dev/"):
                continue
            status = os.stat(path)
            if stat.S_ISBLK(status.st_mode) and status.st_rdev in numbers:
                raise ServerError(f"{device} is in use by {user}; stop it, or name another device")
