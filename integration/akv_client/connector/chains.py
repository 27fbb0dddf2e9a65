"""Recovers the prompts that blocks belong to, for engines that mix several requests in one store."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple


class Chain(NamedTuple):
    """Consecutive blocks of one prompt.

    Attributes:
        prefix: Hashes of the blocks before them, as far as they are known.
        positions: Their positions in the batch, in prompt order.
    """

    prefix: list[bytes]
    positions: list[int]


class ChainIndex:
    """Thread-safe record of the predecessors of the `capacity` blocks that were looked up most recently."""

    def __init__(self, capacity: int = 1 << 17) -> None:
        self._capacity = capacity
        self._lock = threading.Lock()
        self._parents: OrderedDict[bytes, bytes] = OrderedDict()

    def record(self, hashes: Sequence[bytes]) -> None:
        """Remember the order of a prompt's blocks."""
        with self._lock:
            for parent, child in pairwise(hashes):
                self._parents[child] = parent
                self._parents.move_to_end(child)
            while len(self._parents) > self._capacity:
                self._parents.popitem(last=False)

    def split(self, hashes: Sequence[bytes]) -> list[Chain]:
        """Split a batch into chains. A block with no known predecessor starts a chain without a prefix."""
        chains: list[Chain] = []
        by_last_block: dict[bytes | None, Chain] = {}
        with self._lock:
            for position, block in enumerate(hashes):
                chain = by_last_block.pop(self._parents.get(block), None)
                if chain is None:
                    chain = Chain(self._prefix(block), [])
                    chains.append(chain)
                chain.positions.append(position)
                by_last_block[block] = chain
        return chains

    def _prefix(self, block: bytes) -> list[bytes]:
        # Hashes that do not cover their prefix, as with CacheBlend, can form cycles.
        path = {block: None}
        while (parent := self._parents.get(block)) is not None and parent not in path:
            path[parent] = None
            block = parent
        return list(path)[:0:-1]
