"""Searches the memory of a child process."""

from __future__ import annotations

import mmap
import re
from array import array
from collections.abc import Iterator
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import BinaryIO

_PRESENT = 1 << 63  # in an entry of /proc/PID/pagemap
_WRITABLE = re.compile(r"^([0-9a-f]+)-([0-9a-f]+) rw.. \S+ \S+ \S+ *(.*)$", re.MULTILINE)


def mappings_with(pid: int, marker: bytes) -> list[str]:
    """Return the writable mappings that have `marker` in a page that is present, each as address and name."""
    process = Path(f"/proc/{pid}")
    found = []
    with (process / "mem").open("rb", 0) as memory, (process / "pagemap").open("rb", 0) as pagemap:
        for start, end, name in _WRITABLE.findall((process / "maps").read_text()):
            with suppress(OSError):  # The process has removed the mapping, or it belongs to a device.
                if any(marker in run for run in _present_runs(memory, pagemap, int(start, 16), int(end, 16))):
                    found.append(f"{start} {name}")
    return found


def _present_runs(memory: BinaryIO, pagemap: BinaryIO, start: int, end: int) -> Iterator[bytes]:
    entries = array("Q")
    pagemap.seek(start // mmap.PAGESIZE * entries.itemsize)
    entries.frombytes(pagemap.read((end - start) // mmap.PAGESIZE * entries.itemsize))
    for is_present, pages in groupby(entries, lambda entry: entry & _PRESENT):
        size = sum(mmap.PAGESIZE for _ in pages)
        if is_present:
            memory.seek(start)
            yield memory.read(size)
        start += size
