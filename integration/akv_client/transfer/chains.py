"""Recovers the prompts that blocks belong to, for engines that mix several requests in one store."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple


class Chain(NamedTuple):
    """The blocks of a batch that belong to one prompt. They need not be consecutive.

    Attributes:
        hashes: The prompt's blocks up to the last of them, from as far back as they are known.
        members: For each of their positions in `hashes`, their position in the batch.
    """

    hashes: list[bytes]
    members: dict[int, int]


class ChainIndex:
    """Thread-safe record of the predecessors of the `capacity` blocks that were looked up most recently."""

    def __init__(self, capacity: int = 1 << 17) -> None:
        self._capacity = capacity
        self._lock = threading.Lock()
        self._parents: OrderedDict[bytes, bytes] = OrderedDict()

    def record(self, hashes: Sequence[bytes]) -> None:
        """Remember the order of a prompt's blocks, given consecutive block hashes."""
        with self._lock:
            for parent, child in pairwise(hashes):
                self._parents[child] = parent
                self._parents.move_to_end(child)
            while len(self._parents) > self._capacity:
                self._parents.popitem(last=False)

    def split(self, hashes: Sequence[bytes]) -> list[Chain]:
        """Split a batch into chains. A block with no known predecessor starts a prompt.

        Args:
            hashes: The block hashes of a store, from any number of prompts.

        Returns:
            Chains that together contain each block once. A prefix that two prompts share is a member of only
            one.
        """
        chains = []
        left = {block: index for index, block in enumerate(hashes)}
        while left:
            path = self._path_to(next(reversed(left)))
            members = {at: left.pop(block) for at, block in enumerate(path) if block in left}
            chains.append(Chain(path, members))
        return chains

    def _path_to(self, block: bytes) -> list[bytes]:
        # Hashes that do not cover their prefix, as with CacheBlend, can form cycles.
        path = {block: None}
        with self._lock:
            while (parent := self._parents.get(block)) is not None and parent not in path:
                path[parent] = None
                block = parent
        return list(reversed(path))
