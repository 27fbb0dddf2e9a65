"""Capped exponential backoff with jitter, and deadlines on the monotonic clock."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator, Callable

Clock = Callable[[], float]
Random = Callable[[], float]


class Backoff:
    """Exponential retry delays, each reduced by up to half so that clients do not retry in lockstep.

    Args:
        first: Upper bound of the first delay, in seconds.
        cap: Upper bound of any delay, in seconds.
        factor: Growth per retry.
        uniform: Source of random numbers in [0, 1).

    Raises:
        ValueError: `first` is not in (0, `cap`], or `factor` is below 1.
    """

    def __init__(
        self, first: float, cap: float, *, factor: float = 2.0, uniform: Random = random.random
    ) -> None:
        if not 0 < first <= cap or factor < 1:
            raise ValueError(f"backoff needs 0 < first <= cap and factor >= 1, got {first}, {cap}, {factor}")
        self._first = first
        self._cap = cap
        self._factor = factor
        self._uniform = uniform
        self._ceiling = first

    def next(self) -> float:
        """Return the next delay in seconds."""
        ceiling = self._ceiling
        self._ceiling = min(self._cap, ceiling * self._factor)
        return ceiling * (1.0 - self._uniform() / 2.0)

    def reset(self) -> None:
        """Return to the initial delay."""
        self._ceiling = self._first


class Attempts:
    """Async iterator over `range(count)` that backs off between iterations.

    Use it for compare-and-swap loops: `async for _ in Attempts(4)`.

    Args:
        count: The number of attempts.
        first: Upper bound of the first delay, in seconds.
        cap: Upper bound of any delay, in seconds.
        uniform: Source of random numbers in [0, 1).
    """

    def __init__(
        self, count: int, first: float = 0.01, cap: float = 0.2, *, uniform: Random = random.random
    ) -> None:
        self._count = count
        self._started = 0
        self._backoff = Backoff(first, cap, uniform=uniform)

    def __aiter__(self) -> AsyncIterator[int]:
        return self

    async def __anext__(self) -> int:
        if self._started == self._count:
            raise StopAsyncIteration
        if self._started:
            await asyncio.sleep(self._backoff.next())
        self._started += 1
        return self._started - 1


class Deadline:
    """A time budget of `seconds` from now, shared by all steps of an operation."""

    def __init__(self, seconds: float, clock: Clock = time.monotonic) -> None:
        self._clock = clock
        self._end = clock() + seconds

    def remaining(self) -> float:
        """Seconds left, never negative."""
        return max(0.0, self._end - self._clock())

    @property
    def expired(self) -> bool:
        return self._clock() >= self._end
