"""The rule by which `akv serve` and `akv-supervisor` keep a process running.

The process is restarted with a backoff, and is stopped if its liveness probe keeps failing. If it dies while
one of its threads waits for a hung drive, it closes its descriptors but cannot be reaped. EOF on a pipe that
the process holds therefore counts as its exit.

`akv-supervisor` imports this module, so it may use no third-party library.
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from abc import ABC, abstractmethod
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, TypeVar

from controlplane.base.backoff import Deadline
from controlplane.base.tasks import cancel_and_wait

T = TypeVar("T")

POLL_SECONDS = 2.0
FIRST_BACKOFF_SECONDS = 0.25
# A process that has run for this long resets the backoff.
STABLE_SECONDS = 60.0
# Time to wait for an exit after each stop signal. This exceeds a card's own shutdown timeout of 12 s.
STOP_SECONDS = 15.0
# Time to wait for the exit code after a process has closed its pipe.
REAP_SECONDS = 2.0


class Supervised(ABC):
    """A supervised process. Subclasses implement a single run of the process and its liveness probe.

    Args:
        hang_seconds: The process is hung if its liveness probe has not passed for this long.
        max_backoff_seconds: The longest delay before a restart.
        stop_signals: The signals that stop the process, in the order in which they are tried.

    Attributes:
        stop_seconds: The time that a stop may take while the process passes its liveness probe.
        returncode: The result of the latest run that has ended, or None if the process could not be reaped.
    """

    def __init__(
        self, hang_seconds: float, max_backoff_seconds: float, stop_signals: tuple[signal.Signals, ...]
    ) -> None:
        self._hang_seconds = hang_seconds
        self._max_backoff_seconds = max_backoff_seconds
        self._stop_signals = stop_signals
        self._process: asyncio.subprocess.Process | None = None
        self._hang_deadline = Deadline(0)
        self.stop_seconds = STOP_SECONDS
        self.returncode: int | None = 0

    @property
    def running(self) -> bool:
        return self._process is not None

    async def keep_running(self) -> None:
        """Run the process, and restart it after every exit. Cancellation stops the process."""
        delay = FIRST_BACKOFF_SECONDS
        while True:
            started = time.monotonic()
            await self._run()
            if time.monotonic() - started > STABLE_SECONDS:
                delay = FIRST_BACKOFF_SECONDS
            await self._back_off(delay)
            delay = min(2 * delay, self._max_backoff_seconds)

    def send_signal(self, number: int) -> None:
        # Process.send_signal may reap the child, and asyncio would then lose the exit code.
        if self._process is not None and self._process.returncode is None:
            with suppress(ProcessLookupError):
                os.kill(self._process.pid, number)

    @abstractmethod
    async def is_live(self) -> bool:
        """Return True, and call `_record_answer`, if the process passes its liveness probe."""

    @abstractmethod
    async def _run(self) -> None:
        """Run the process until it exits or hangs."""

    @abstractmethod
    async def _back_off(self, seconds: float) -> None:
        """Report that the process is down, and wait before its restart."""

    def _record_answer(self) -> None:
        """Record that the process has started, and is not hung."""
        self._hang_deadline = Deadline(self._hang_seconds)

    async def _wait_hung(self, startup_seconds: float) -> str:
        """Wait until the process is considered hung, and return the failure reason.

        The liveness probe must first pass within `startup_seconds`, and then at least every `hang_seconds`.
        """
        self._hang_deadline = Deadline(startup_seconds)
        while not self._hang_deadline.expired:
            await asyncio.sleep(POLL_SECONDS)
            await self.is_live()
        return "stopped responding"

    async def _wait_exit(self, process: asyncio.subprocess.Process, read_pipe: Coroutine[Any, Any, T]) -> T:
        """Return the result of `read_pipe`, which finishes at EOF. Cancellation stops the process.

        Afterwards, `self.returncode` is None if the process cannot be reaped.
        """
        self._process = process
        reader = asyncio.create_task(read_pipe)
        try:
            return await asyncio.shield(reader)
        finally:
            # A server's stop may cancel a restart, and must then wait for the process as the restart would.
            ending = asyncio.create_task(self._end_process(process, reader))
            try:
                await asyncio.shield(ending)
            finally:
                await ending

    async def _end_process(self, process: asyncio.subprocess.Process, reader: asyncio.Task[T]) -> None:
        deadline = Deadline(self.stop_seconds)
        for number in self._stop_signals:
            if not reader.done():
                self.send_signal(signal.SIGCONT)  # A suspended process cannot handle SIGTERM.
                self.send_signal(number)
                await asyncio.wait([reader], timeout=STOP_SECONDS)
            while not reader.done() and not deadline.expired and await self.is_live():
                await asyncio.wait([reader], timeout=min(STOP_SECONDS, deadline.remaining()))
        await cancel_and_wait(reader)
        with suppress(TimeoutError):
            await asyncio.wait_for(process.wait(), REAP_SECONDS)
        self.returncode = process.returncode
        process._transport.close()  # type: ignore[attr-defined]  # This kills a process that still runs.
        self._process = None
