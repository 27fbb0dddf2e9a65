"""Waits at a stop while the gateway writes its backlog: the blocks that are still only in the memory tier."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Mapping

from controlplane.base.backoff import Deadline
from controlplane.base.logging import get_logger
from controlplane.base.tasks import wait_for_event
from controlplane.base.units import format_bytes
from controlplane.gateway.stop import BACKLOG_SECONDS, LOSS_EVENT, PROGRESS_EVENT

# This exceeds the default `io_timeout_ms`, so that a dialog can move from a hung card to another one.
STALL_SECONDS = 10.0
_FIRST_PROGRESS_SECONDS = 1.0
_PROGRESS_SECONDS = 5.0
_POLL_SECONDS = 0.02

ReadCounters = Callable[[], Mapping[str, int]]

log = get_logger("dataplane")


async def write_backlog(read_counters: ReadCounters, lost_before: int) -> None:
    """Wait until the backlog is empty or the wait is cut short, and log any loss.

    Args:
        read_counters: Returns the counters of a dataplane whose sessions are closed.
        lost_before: The counter `lost_puts` when the stop began.
    """
    reason = await _wait_empty(read_counters) or "their writes failed"
    counters = read_counters()
    if blocks := counters["backlog_blocks"] + counters["lost_puts"] - lost_before:
        log.error(LOSS_EVENT, blocks=blocks, reason=reason)


async def _wait_empty(read_counters: ReadCounters) -> str | None:
    """Return None if the backlog is empty, or the reason for giving up."""
    deadline = Deadline(BACKLOG_SECONDS)
    stall = Deadline(STALL_SECONDS)
    next_progress = Deadline(_FIRST_PROGRESS_SECONDS)
    interrupted = asyncio.Event()
    previous = None
    while (counters := read_counters())["backlog_blocks"]:
        # A failed write shortens the backlog too, but is no progress.
        unwritten = counters["backlog_blocks"] + counters["lost_puts"]
        if unwritten != previous:
            stall = Deadline(STALL_SECONDS)
            previous = unwritten
        if stall.expired:
            return f"no card took a block for {STALL_SECONDS:g} s"
        if deadline.expired:
            return f"the cards needed more than {BACKLOG_SECONDS:g} s"
        if next_progress.expired:
            # Earlier signals do not count, because wrappers and process groups deliver one signal twice.
            for number in (signal.SIGINT, signal.SIGTERM):
                asyncio.get_running_loop().add_signal_handler(number, interrupted.set)
            log.info(
                PROGRESS_EVENT,
                blocks=counters["backlog_blocks"],
                left=format_bytes(counters["backlog_bytes"]),
                hint="a second stop signal discards it",
            )
            next_progress = Deadline(_PROGRESS_SECONDS)
        if await wait_for_event(interrupted, _POLL_SECONDS):
            return "a second signal cut the stop short"
    return None
