"""The eviction policy of the simulated cards and memory tiers.

See docs/internals/architecture.md#eviction.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple


class Value(NamedTuple):
    """A value's size in emulated bytes, and the lineage that its envelope records."""

    size: int
    parent: bytes | None = None
    trailing: bool = False


class PrefixCache:
    """Keys in prefix trees, which lose their least recently used leaves. Orphans are not evicted first.

    Attributes:
        capacity: Emulated bytes. A change takes effect in the next `evict`.
    """

    def __init__(self, capacity: float = math.inf) -> None:
        self.capacity = capacity
        self._used = 0
        self._values: dict[bytes, Value] = {}
        self._children: Counter[bytes] = Counter()
        self._last_use: dict[bytes, int] = {}
        self._uses = itertools.count()
        # Each leaf has an entry that is not later than its last use. `evict` discards outdated entries.
        self._leaves: list[tuple[int, bytes]] = []
        self._claims: Counter[bytes] = Counter()

    def __contains__(self, key: bytes) -> bool:
        return key in self._values

    def is_claimed(self, key: bytes) -> bool:
        return key in self._claims

    def claim(self, keys: Iterable[bytes]) -> None:
        """Mark values as waiting for a card. Their brief protection from eviction is not modelled."""
        self._claims.update(keys)

    def release(self, key: bytes) -> None:
        self._claims[key] -= 1
        if not self._claims[key]:
            del self._claims[key]

    def insert(self, key: bytes, value: Value) -> None:
        """Add a value, or record a use if the key is present. Call `evict` afterwards."""
        self._last_use[key] = next(self._uses)
        if key in self._values:
            return
        self._values[key] = value
        self._used += value.size
        if value.parent:
            self._children[value.parent] += 1
        heapq.heappush(self._leaves, (self._last_use[key], key))

    def look_up(self, keys: Iterable[bytes]) -> None:
        """Record a use of the keys that are present, except for trailing values."""
        self.read([key for key in keys if key in self._values and not self._values[key].trailing])

    def read(self, keys: Sequence[bytes]) -> None:
        """Record a use of the keys that are present. The last key will be evicted first."""
        for key in reversed(keys):
            if key in self._values:
                self._last_use[key] = next(self._uses)

    def evict(self) -> list[bytes]:
        """Remove values until the others fit into the capacity, and return the removed keys."""
        evicted = []
        while self._used > self.capacity:
            queued_use, key = heapq.heappop(self._leaves)
            if key not in self._values or self._children[key]:
                continue
            if queued_use < self._last_use[key]:
                heapq.heappush(self._leaves, (self._last_use[key], key))
                continue
            self._remove_leaf(key)
            evicted.append(key)
        return evicted

    def _remove_leaf(self, key: bytes) -> None:
        size, parent, _trailing = self._values.pop(key)
        last_use = self._last_use.pop(key)
        self._used -= size
        if not parent:
            return
        self._children[parent] -= 1
        if parent in self._values:
            # A use of a value also counts as a use of its ancestors.
            self._last_use[parent] = max(self._last_use[parent], last_use)
            heapq.heappush(self._leaves, (self._last_use[parent], parent))
