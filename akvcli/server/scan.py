"""Looks for a byte that is not zero: `scan.py PATH START`.

It prints how far it has come every second, and at the end `blank`, or `data` and the byte's offset. This file
runs in an isolated interpreter and may only import the standard library.
"""

from __future__ import annotations

import errno
import os
import stat
import sys
import time
from collections.abc import Iterator

_CHUNK_BYTES = 64 << 10
# Reading all of a 15 TB drive would take most of an hour, so only its ends are read in full.
_END_BYTES = 1 << 30
_MAX_SAMPLES = 65536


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


def _scan(descriptor: int, start: int) -> str:
    if stat.S_ISBLK(os.fstat(descriptor).st_mode):
        size = os.lseek(descriptor, 0, os.SEEK_END)
        offsets: Iterator[int] = (start + offset for offset in sample_offsets(size - start))
    else:
        offsets = _allocated_offsets(descriptor, start)
    reported = time.monotonic()
    for offset in offsets:
        if time.monotonic() - reported > 1:
            reported = time.monotonic()
            print(offset, flush=True)
        chunk = os.pread(descriptor, _CHUNK_BYTES, offset)
        if chunk != bytes(len(chunk)):
            zeros = len(chunk) - len(chunk.lstrip(b"\0"))
            return f"data {offset + zeros}"
    return "blank"


if __name__ == "__main__":
    try:
        print(_scan(os.open(sys.argv[1], os.O_RDONLY), int(sys.argv[2])))
    except OSError as failure:
        sys.exit(failure.strerror)
