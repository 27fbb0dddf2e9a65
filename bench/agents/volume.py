"""A simulated file system on a RAID 0 of one server's drives. Sizes are emulated bytes."""

from __future__ import annotations

import math
from collections.abc import Callable

from bench.agents.cards import Link
from bench.agents.clock import Clock


class Volume:
    """A file system that never fills or fails. Its rates start unlimited.

    Attributes:
        files: The keys of the stored blocks.
    """

    def __init__(self, clock: Clock) -> None:
        self.files: set[bytes] = set()
        self._clock = clock
        self._reads = Link(clock)
        self._writes = Link(clock)
        self._thread_rate = math.inf

    def set_rates(self, total: float, per_thread: float) -> None:
        """Limit the bytes per second in each direction, of all drives together and of one thread."""
        self._reads.set_rate(total)
        self._writes.set_rate(total)
        self._thread_rate = per_thread

    def read(self, size: int, on_end: Callable[[], None]) -> None:
        """Start reading `size` bytes on one thread. Concurrent threads get equal shares of the drives."""
        self._transfer(self._reads, size, on_end)

    def write(self, size: int, on_end: Callable[[], None]) -> None:
        """Start writing `size` bytes on one thread. Concurrent threads get equal shares of the drives."""
        self._transfer(self._writes, size, on_end)

    def _transfer(self, link: Link, size: int, on_end: Callable[[], None]) -> None:
        earliest_end = self._clock.now + size / self._thread_rate

        def wait_for_thread(_missing: float) -> None:
            self._clock.call_later(max(0, earliest_end - self._clock.now), on_end)

        thread = object()
        link.send(thread, size, math.inf, wait_for_thread)
