"""Lets restores take turns in a pool or on a device that cannot hold all of them."""

from __future__ import annotations

import math
from collections.abc import Sequence, Set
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
    """Hands out a pool's room to restores in order. Requests are named by id, and times are in seconds.

    Args:
        chunks: The pool's capacity.
    """

    def __init__(self, chunks: int) -> None:
        self._chunks = chunks
        self._held: dict[str, int] = {}
        self._blocked_since: dict[str, float] = {}
        self._first_refused = math.inf

    @property
    def holders(self) -> Set[str]:
        """The requests that keep their chunks in the pool until they are on the device."""
        return self._held.keys()

    def resize(self, chunks: int) -> None:
        """Follow a pool that has grown."""
        self._chunks = chunks

    def shortfall(self, request: str, chunks: int, available: int, *, early: bool) -> int | None:
        """Check if a restore fits the pool. Within a step, call it for the oldest request first.

        Args:
            request: The request to restore.
            chunks: The room that it needs.
            available: The chunks that are free or can be evicted.
            early: The engine could not admit the request yet.

        Returns:
            0 if it may start, the number of chunks that stores must give up first, or None if it has to wait
            for other restores.
        """
        held = sum(self._held.values()) - self._held.get(request, 0)
        if chunks * OVERTAKE_RATIO > self._first_refused:
            return None
        if early and held + chunks > self._chunks * _EARLY_FRACTION:
            self._first_refused = chunks
            return None
        if chunks <= available:
            return 0
        self._first_refused = chunks
        return chunks - available if held + chunks <= self._chunks else None

    def blocked_seconds(self, request: str, now: float) -> float:
        """Return how long a request has been refused while no restore gave room back, starting at 0."""
        return now - self._blocked_since.setdefault(request, now)

    def hold(self, request: str, chunks: int) -> None:
        """Note that a request has taken its room."""
        self._held[request] = chunks
        self._blocked_since.pop(request, None)

    def release(self, request: str) -> None:
        """Forget a request, which may hold nothing."""
        self._blocked_since.pop(request, None)
        if self._held.pop(request, 0):
            self._blocked_since.clear()

    def end_step(self) -> None:
        """Forget this step's refusals, which keep later restores from overtaking a refused one."""
        self._first_refused = math.inf
