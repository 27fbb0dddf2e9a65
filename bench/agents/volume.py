"""A simulated file system on the drives of one server or of all servers. Sizes are emulated bytes."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from bench.agents.clock import Clock
from bench.agents.links import Link, Route, Server


class Volume:
    """A file system on a RAID 0 of one server, which never fills or fails. Its rates start unlimited.

    Attributes:
        files: The keys of the stored blocks.
    """

    def __init__(self, clock: Clock, server: Server) -> None:
        self.files: set[bytes] = set()
        self.server = server
        self.reads = Link(clock)
        self.writes = Link(clock)
        self._clock = clock
        self._read_route = Route({self.reads: 1})
        self._write_route = Route({self.writes: 1})
        self._thread_rate = math.inf

    def join(self, volumes: Sequence[Volume]) -> None:
        """Become a part of an ideal shared file system on `volumes`, which include this volume.

        Each file is striped evenly over all servers, without redundancy, CPU time or a cost for metadata.
        """
        self.files = volumes[0].files
        share = 1 / len(volumes)
        reads = {volume.reads: share for volume in volumes}
        writes = {volume.writes: share for volume in volumes}
        for other in (volume.server for volume in volumes if volume is not self):
            reads |= {other.outbound: share, self.server.inbound: 1 - share}
            writes |= {other.inbound: share, self.server.outbound: 1 - share}
        self._read_route = Route(reads)
        self._write_route = Route(writes)

    def set_rates(self, total: float, per_thread: float) -> None:
        """Limit the bytes per second in each direction, of all drives together and of one thread."""
        self.reads.set_rate(total)
        self.writes.set_rate(total)
        self._thread_rate = per_thread

    def read(self, size: int, on_end: Callable[[], None], threads: int = 1) -> None:
        """Start reading `size` bytes. Concurrent transfers get equal shares of the drives."""
        self._transfer(self._read_route, size, on_end, threads)

    def write(self, size: int, on_end: Callable[[], None], threads: int = 1) -> None:
        """Start writing `size` bytes. Concurrent transfers get equal shares of the drives."""
        self._transfer(self._write_route, size, on_end, threads)

    def _transfer(self, route: Route, size: int, on_end: Callable[[], None], threads: int) -> None:
        earliest_end = self._clock.now + size / (threads * self._thread_rate)

        def wait_for_thread(_missing: float) -> None:
            self._clock.call_later(max(0, earliest_end - self._clock.now), on_end)

        thread = object()
        route.send(thread, size, math.inf, wait_for_thread)
