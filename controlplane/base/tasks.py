"""Helpers for running, waking and cancelling asyncio tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, TypeVar

T = TypeVar("T")


async def cancel_and_wait(*tasks: asyncio.Task[Any]) -> None:
    """Cancel the tasks and wait for them to finish, discarding their results and exceptions."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def until_first(*coroutines: Coroutine[Any, Any, T]) -> T:
    """Return the result, or raise the error, of the first coroutine to finish. Cancels the other coroutines.

    TaskGroup is avoided because in Python 3.11 it loses a cancellation that coincides with a task's error.
    """
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_and_wait(*tasks)
    results = [task.result() for task in tasks if task in done]
    return results[0]


async def wait_for_event(event: asyncio.Event, seconds: float | None) -> bool:
    """Wait up to `seconds` (None: no limit) for the event. Returns False after a timeout."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            return await event.wait()
    return False


async def take_event(event: asyncio.Event, seconds: float | None) -> bool:
    """Wait up to `seconds` (None: no limit) for the event, and clear it. Returns True if it was set."""
    await wait_for_event(event, seconds)
    was_set = event.is_set()
    event.clear()
    return was_set


async def run_periodically(
    work: Callable[[], Awaitable[object]], seconds: float, wake: asyncio.Event | None = None
) -> None:
    """Repeat `work` until cancelled, pausing for `seconds` or until `wake` is set."""
    wake = wake or asyncio.Event()
    while True:
        await work()
        await take_event(wake, seconds)
