"""Lets a large pool start small, and grow while the engine serves.

Each worker pins the rows in order. The scheduler uses only those that all workers have pinned, so neither a
device nor the gateway ever touches a row that is not ready.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from akv_client._memory.memfd import create_sealed
from akv_client.host_memory.share import MemoryLimit, memory_limits

# Free memory is checked this often. A pool of this size is also quick enough to pin at the start.
_STEP_BYTES = 1 << 30
# An automatic pool leaves this much of each memory limit free, in case its share was overestimated.
_RESERVE_FRACTION = 1 / 4
_CELL_BYTES = 8


@dataclass(frozen=True)
class Growth:
    """A pool's plan for growth. Any process of the node can open its `Progress`.

    Attributes:
        path: Opens the shared memory that holds the progress.
        first_rows: The rows that are pinned before the engine starts.
        step_rows: The rows between two checks of the free memory.
        rows: The full size.
        keeps_reserve: Stop early if memory runs short.
    """

    path: str
    first_rows: int
    step_rows: int
    rows: int
    keeps_reserve: bool

    @classmethod
    def create(
        cls, rows: int, row_bytes: int, *, request_rows: int, workers: int, keeps_reserve: bool
    ) -> Growth | None:
        """Plan the growth of a pool, which at first holds the `request_rows` of the longest restore.

        Returns:
            None if the pool should have its full size from the start.

        Raises:
            OSError: The shared memory cannot be created.
        """
        step_rows = max(1, _STEP_BYTES // row_bytes)
        first_rows = max(request_rows, step_rows)
        if rows <= first_rows:
            return None
        fd = create_sealed("akv-pool-progress", (1 + workers) * _CELL_BYTES)
        return cls(f"/proc/{os.getpid()}/fd/{fd}", first_rows, step_rows, rows, keeps_reserve)


class Progress:
    """The rows that each worker has pinned, in memory that the workers and the scheduler share.

    Args:
        growth: The pool's plan.
        read_limits: Returns the current state of the memory limits.
    """

    def __init__(
        self, growth: Growth, read_limits: Callable[[], Sequence[MemoryLimit]] = memory_limits
    ) -> None:
        self._growth = growth
        self._read_limits = read_limits
        with open(growth.path, "r+b", 0) as file:
            cells = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
        self._stopped = cells[:1]
        self._pinned = cells[1:]

    @property
    def usable_rows(self) -> int:
        """The number of leading rows that all workers have pinned. It never falls."""
        return max(self._growth.first_rows, min(self._pinned))

    @property
    def is_stopped(self) -> bool:
        return bool(self._stopped[0])

    def stop(self) -> None:
        """End the growth in all workers, because rows that one of them lacks are of no use."""
        self._stopped[0] = 1

    def grow(self, rank: int, pin: Callable[[range], bool]) -> MemoryLimit | None:
        """Pin one worker's rows behind the first, and block until the pool is whole or its growth stops.

        Args:
            rank: The worker.
            pin: Allocates and pins rows, and returns False if it did not finish. Exceptions are passed on.

        Returns:
            The limit whose memory ran short, if that ended the growth.
        """
        growth = self._growth
        pinned = growth.first_rows
        try:
            while pinned < growth.rows and not self.is_stopped:
                if limit := self._short_limit():
                    return limit
                step = range(pinned, min(pinned + growth.step_rows, growth.rows))
                if not pin(step):
                    break
                pinned = step.stop
                # Each increase becomes a region in the gateway, which allows a session only a few.
                if pinned >= 2 * max(growth.first_rows, self._pinned[rank]):
                    self._pinned[rank] = pinned
        finally:
            self._pinned[rank] = pinned
            if pinned < growth.rows:
                self.stop()
        return None

    def _short_limit(self) -> MemoryLimit | None:
        limits = self._read_limits() if self._growth.keeps_reserve else []
        return next((limit for limit in limits if limit.free < limit.total * _RESERVE_FRACTION), None)
