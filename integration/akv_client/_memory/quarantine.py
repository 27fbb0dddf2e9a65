"""Tracks region memory that a card may still access although its request has failed."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from itertools import accumulate, chain

from akv_client._memory.buffers import Span


class Quarantine:
    """Address ranges grouped by owner. One thread updates it, and any thread may query it."""

    def __init__(self) -> None:
        self._spans: dict[object, list[Span]] = {}
        # Sorted start addresses and the running maximum of the end addresses, replaced atomically.
        self._index: tuple[list[int], list[int]] = ([], [])

    def __bool__(self) -> bool:
        return bool(self._spans)

    def hold(self, owner: object, spans: list[Span]) -> None:
        """Replace the spans held by `owner`."""
        self._spans[owner] = spans
        self._reindex()

    def release(self, owner: object) -> None:
        if self._spans.pop(owner, None):
            self._reindex()

    def overlaps(self, spans: Iterable[Span]) -> bool:
        starts, ends = self._index
        for address, length in spans:
            preceding = bisect_left(starts, address + length)
            if preceding and ends[preceding - 1] > address:
                return True
        return False

    def _reindex(self) -> None:
        spans = sorted(chain.from_iterable(self._spans.values()))
        ends = accumulate((address + length for address, length in spans), max)
        self._index = [address for address, _ in spans], list(ends)
