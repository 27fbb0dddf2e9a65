"""Lets restores take turns in a pool or on a device that cannot hold all of them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from akv_client.chunks.geometry import Geometry
from akv_client.transfer.card_queue import OVERTAKE_RATIO

# Requests that wait for the GPU leave the rest of the pool to the stores of those that run.
_EARLY_FRACTION = 3 / 4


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
            tokens: The tokens of the request to restore.
            restored: The tokens of each request that holds blocks for a restore, and does not run yet.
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
    """Hands out a pool's room to restores in order. Sizes are in chunks and times in seconds."""

    def __init__(self) -> None:
        self._first_refused = math.inf
        self._stuck_since: float | None = None

    def shortfall(self, chunks: int, *, capacity: int, held: int, available: int, early: bool) -> int | None:
        """Check if a restore fits the pool. Within a step, call it for the oldest request first.

        Args:
            chunks: The room that it needs.
            capacity: The pool's size, which can grow.
            held: The room that other restores keep until their chunks are on the device.
            available: The chunks that are free or can be evicted.
            early: The engine has not reached the request yet.

        Returns:
            0 if it may start, the number of chunks that stores must give up first, or None if it has to wait
            for other restores.
        """
        if chunks * OVERTAKE_RATIO > self._first_refused:
            return None
        if early and held + chunks > capacity * _EARLY_FRACTION:
            self._first_refused = chunks
            return None
        if chunks <= available:
            return 0
        self._first_refused = chunks
        return chunks - available if held + chunks <= capacity else None

    def stuck_seconds(self, now: float) -> float:
        """Note a refusal while no restore holds any room, and return for how long that has gone on."""
        if self._stuck_since is None:
            self._stuck_since = now
        return now - self._stuck_since

    def end_step(self, *, held: int) -> None:
        """Forget this step's refusals, which keep later restores from overtaking a refused one."""
        if held or self._first_refused == math.inf:
            self._stuck_since = None
        self._first_refused = math.inf
