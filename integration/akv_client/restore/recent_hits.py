"""Remembers the cards of recent hits for LMCache, whose loads do not refer to their lookups."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Sequence


class RecentHits:
    """Thread-safe record of the `capacity` blocks that lookups have found most recently."""

    def __init__(self, capacity: int = 1 << 17) -> None:
        self._capacity = capacity
        self._lock = threading.Lock()
        self._cards: OrderedDict[bytes, int] = OrderedDict()

    def record(self, hashes: Sequence[bytes], card: int) -> None:
        """Remember one hit, given its block hashes in prompt order and the id of its card."""
        with self._lock:
            for block in hashes:
                self._cards[block] = card
                self._cards.move_to_end(block)
            while len(self._cards) > self._capacity:
                self._cards.popitem(last=False)

    def card_of(self, block: bytes) -> int:
        """Return the card of the latest hit that contained a block hash, or 0 if it is unknown."""
        with self._lock:
            return self._cards.get(block, 0)
