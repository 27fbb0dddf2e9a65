"""Corrupts a byte of a stored value directly in a storage node's file or process memory."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from bench.results import require


class Extent(NamedTuple):
    """A range of a file in which a storage node keeps values."""

    path: Path
    offset: int
    length: int


def file_extent(path: Path) -> Extent:
    return Extent(path, 0, path.stat().st_size)


def memory_extents(pid: int, length: int) -> Iterator[Extent]:
    """Yield the writable mappings of a process that are at least `length` bytes long."""
    for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
        addresses, permissions, *_ = line.split()
        start, end = (int(address, 16) for address in addresses.split("-"))
        if permissions.startswith("rw") and end - start >= length:
            yield Extent(Path(f"/proc/{pid}/mem"), start, end - start)


def flip_values(extents: list[Extent], values: list[bytes]) -> None:
    """Invert the middle byte of the first whole copy of each value.

    Raises:
        BenchmarkError: A value is in none of the extents, or the write did not change it.
    """
    intact = list(values)
    for path, offset, length in extents:
        if not intact:
            return
        with path.open("r+b", buffering=0) as file:
            content = os.pread(file.fileno(), length, offset)
            for value in [value for value in intact if value in content]:
                middle = len(value) // 2
                position, flipped = offset + content.index(value) + middle, bytes([value[middle] ^ 0xFF])
                os.pwrite(file.fileno(), flipped, position)
                require(os.pread(file.fileno(), 1, position) == flipped, f"a write to {path} had no effect")
                intact.remove(value)
    require(not intact, f"{len(intact)} of the {len(values)} values to damage are not in storage")
