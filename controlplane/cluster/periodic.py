"""Helpers for the housekeeping that runs beside the controller."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from controlplane.base.tasks import take_event


async def run_periodically(
    work: Callable[[], Awaitable[object]], seconds: float, wake: asyncio.Event | None = None
) -> None:
    """Repeat `work` until cancelled, pausing for `seconds` or until `wake` is set."""
    wake = wake or asyncio.Event()
    while True:
        await work()
        await take_event(wake, seconds)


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
        """Clear the stored message. Return True if a message was stored."""
        return self.changed(None)
