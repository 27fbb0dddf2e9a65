"""Lets restores take turns in a pool or on a device that cannot hold all of them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from akv_client.offload.chunks import Geometry


@dataclass(frozen=True)
class DeviceAdmission:
    """Keeps restores from taking the device blocks that their own prefills need.

    A prefill step holds more window blocks than a restore, and vLLM reserves none for a restored request that
    has not run yet. It cannot preempt such requests either, so they could block each other forever.

    Attributes:
        blocks: The usable blocks of the device's KV cache.
        group_limits: For each KV cache group, its tokens per block and the most blocks that a request holds.
    """

    geometry: Geometry
    blocks: int
    group_limits: Sequence[tuple[int, int]]

    def admits(self, tokens: int, restored: Sequence[int]) -> bool:
        """Return True if any one request could still run after this restore.

        Args:
            tokens: The length of the request to restore.
            restored: The lengths of the requests that hold blocks for a restore, and do not run yet.
        """
        if not restored:
            return True
        held = 0
        headroom = 0
        for length in (tokens, *restored):
            restore = self.geometry.chunks_to_restore(length)
            peak = sum(min(math.ceil(length / size), limit) for size, limit in self.group_limits)
            held += restore
            headroom = max(headroom, peak - restore)
        return held + headroom <= self.blocks


class PoolAdmission:
    """Decides whether a request that finds the pool full waits, or settles for the prefix that fits.

    It waits only for other restores, which give their room back once they are on the device. Stores may
    hold theirs for as long as a card hangs. Requests are named by id, and the caller supplies the time.

    Args:
        timeout: Seconds that a request may wait in total. Steps in which the engine could not have admitted
            it anyway do not count.

    Attributes:
        restoring: The requests that hold room for a restore. The caller keeps it up to date.
    """

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._waiting: set[str] = set()
        self._waited: dict[str, float] = {}
        self._step_start: float | None = None
        self.restoring: set[str] = set()

    def report_full(self, request: str) -> None:
        """Note that a chunk of the request is on the cards, but the pool has no room for it."""
        # Two requests that waited while holding room could wait for each other.
        others_hold_room = bool(self.restoring) and request not in self.restoring
        if others_hold_room and self._waited.get(request, 0) < self._timeout:
            self._waiting.add(request)

    def is_waiting(self, request: str) -> bool:
        """Return True if the request must not start its restore in this step."""
        return request in self._waiting

    def end_step(self, now: float) -> None:
        """Charge the step's duration to the requests that waited in it. `now` is in seconds."""
        duration = 0 if self._step_start is None else now - self._step_start
        for request in self._waiting:
            self._waited[request] = self._waited.get(request, 0) + duration
        self._waiting.clear()
        self._step_start = now

    def remove(self, request: str) -> None:
        """Forget a finished request."""
        self.restoring.discard(request)
        self._waiting.discard(request)
        self._waited.pop(request, None)
