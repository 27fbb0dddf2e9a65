"""Helpers for periodic tasks."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from controlplane.base.backoff import Clock
from controlplane.base.logging import get_logger

log = get_logger("cycle")


async def run_periodically(
    name: str,
    work: Callable[[], Awaitable[object]],
    interval: Callable[[], float],
    wake: asyncio.Event,
    clock: Clock = time.monotonic,
) -> None:
    """Run `work` at a fixed rate until cancelled. Consecutive overruns are logged once.

    Args:
        name: Task name for the log.
        work: Runs one cycle.
        interval: Returns the seconds from the start of one cycle to the start of the next.
        wake: Starts the next cycle early when set.
        clock: Monotonic clock.
    """
    overran = False
    while True:
        started_at = clock()
        wake.clear()
        await work()
        remaining = interval() - (clock() - started_at)
        if (remaining < 0) != overran:
            overran = remaining < 0
            if overran:
                log.warning(
                    "cycle overran", cycle=name, seconds=round(clock() - started_at, 3), interval=interval()
                )
        try:
            async with asyncio.timeout(max(0.0, remaining)):
                await wake.wait()
        except TimeoutError:
            continue


class ChangeDetector:
    """Remembers the last message, so that a periodic task logs a persistent error only once."""

    def __init__(self) -> None:
        self._last: str | None = None

    @property
    def last(self) -> str | None:
        return self._last

    def changed(self, text: str | None) -> bool:
        """Store `text` and return True if it differs from the previous message."""
        if text == self._last:
            return False
        self._last = text
        return True

    def reset(self) -> bool:
        """Forget the last message. Return True if there was one."""
        return self.changed(None)
