"""Injects faults into loop devices and their backing files."""

from __future__ import annotations

import fcntl
import struct
from pathlib import Path

# linux/loop.h
_LOOP_SET_STATUS64 = 0x4C04
_LOOP_GET_STATUS64 = 0x4C05
_LOOP_INFO_BYTES = 232
_LOOP_SIZE_LIMIT_AT = 32


def write_at(path: Path, offset: int, data: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def set_plugged(device: Path, *, plugged: bool) -> None:
    """Plug or unplug a loop device.

    An unplugged device fails all I/O, even on open descriptors. Its backing file keeps the data.
    """
    with device.open("rb") as file:
        info = bytearray(_LOOP_INFO_BYTES)
        fcntl.ioctl(file, _LOOP_GET_STATUS64, info)
        # A size limit of one byte leaves the device without any sector, and 0 removes the limit.
        struct.pack_into("<Q", info, _LOOP_SIZE_LIMIT_AT, 0 if plugged else 1)
        fcntl.ioctl(file, _LOOP_SET_STATUS64, info)
