"""The rows of host memory through which chunks pass between the device and the gateway."""

from __future__ import annotations

import mmap
import os
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from akv_client._memory.memfd import create_sealed
from akv_client.host_memory.growth import Growth

# The gateway reads a local drive itself only into a buffer of this size and alignment.
_MIN_LOCAL_READ_BYTES = 256 << 10
_LOCAL_READ_ALIGNMENT = 4096


def padded_slice_bytes(size: int, slices: int) -> int:
    """Pad a large slice, so that all `slices` of a pool's row are aligned for local reads."""
    if slices == 1 or size < _MIN_LOCAL_READ_BYTES:
        return size
    return size + -size % _LOCAL_READ_ALIGNMENT


@dataclass(frozen=True)
class HostBuffer:
    """Page-aligned rows in a memfd, which /dev/shm does not limit and which disappears with the engine.

    Attributes:
        path: Opens the memory from any process of this node.
        row_bytes: The used part of a row: a chunk in a pool, or a slice in a staging buffer.
        stride: The distance between rows, in bytes.
        growth: How the rows become usable, or None if all are from the start.
    """

    path: str
    rows: int
    row_bytes: int
    stride: int
    growth: Growth | None = None

    @classmethod
    def create(cls, rows: int, row_bytes: int, growth: Growth | None = None) -> HostBuffer:
        """Create a buffer for the rest of this process's life. It takes no memory until it is touched.

        Raises:
            OSError: The memfd cannot be created.
        """
        padding = -row_bytes % mmap.PAGESIZE
        stride = row_bytes + padding
        fd = create_sealed("akv-pool", rows * stride)
        return cls(f"/proc/{os.getpid()}/fd/{fd}", rows, row_bytes, stride, growth)

    @property
    def first_rows(self) -> int:
        """The rows that are usable when the engine starts."""
        return self.growth.first_rows if self.growth else self.rows

    def views(self, memory: memoryview, rows: Iterable[int]) -> list[memoryview]:
        """Return a view of `row_bytes` for each row, without copying.

        Args:
            memory: A mapping of this buffer as flat bytes.
            rows: Row indices.
        """
        return [memory[row * self.stride :][: self.row_bytes] for row in rows]


class RowQuarantine:
    """Keeps rows out of use while the gateway may still access them, which a hung drive can make for ever.

    Args:
        is_busy: Returns True for a row that the gateway may still access.
    """

    def __init__(self, is_busy: Callable[[int], bool]) -> None:
        self._is_busy = is_busy
        self._rows: deque[int] = deque()

    def __len__(self) -> int:
        return len(self._rows)

    def withhold_busy(self, rows: Iterable[int]) -> list[int]:
        """Keep the rows that are busy, and return the others."""
        idle: list[int] = []
        for row in rows:
            (self._rows if self._is_busy(row) else idle).append(row)
        return idle

    def take_released(self) -> list[int]:
        """Remove and return rows that are no longer busy.

        It stops at the first busy row, so that lost rows cost little. The next call starts behind it.
        """
        released = []
        while self._rows and not self._is_busy(self._rows[0]):
            released.append(self._rows.popleft())
        self._rows.rotate(-1)
        return released
