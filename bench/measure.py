"""Measurement helpers. Standard library only, because the peers' environment imports them too."""

from __future__ import annotations

import random
import time
from collections import OrderedDict
from collections.abc import Hashable, Iterable
from typing import TypeVar

T = TypeVar("T")


def shuffled(systems: Iterable[T], *seed: object) -> list[T]:
    """Return a reproducible random order, so that no system always inherits the same CPU and cache state."""
    order = list(systems)
    random.Random(repr(seed)).shuffle(order)
    return order


def cpu_seconds(pid: int) -> float:
    """Return a process's CPU time from the clock_getcpuclockid(3) clock. /proc resolves only 10 ms."""
    return time.clock_gettime((~pid << 3) | 2)


def percentile(values: Iterable[float], percent: float) -> float:
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(len(ordered) * percent / 100))]


def format_size(size: int) -> str:
    return f"{size / 2**20:g} MiB" if size >= 1 << 20 else f"{size / 2**10:g} KiB"


class LruCache:
    """An exact LRU set, the baseline for eviction policies."""

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._keys: OrderedDict[Hashable, None] = OrderedDict()

    def access(self, key: Hashable) -> bool:
        """Insert or refresh a key, and return True if it was present."""
        hit = key in self._keys
        self._keys[key] = None
        self._keys.move_to_end(key)
        if len(self._keys) > self._capacity:
            self._keys.popitem(last=False)
        return hit
