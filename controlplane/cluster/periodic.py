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
