"""A child process that is restarted with a backoff, and that cannot outlive its parent."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from controlplane.base import child_guard
from controlplane.base.backoff import Backoff, Deadline
from controlplane.base.disk_errors import error_text
from controlplane.base.logging import get_logger
from controlplane.base.reserved_port import ReservedPort
from controlplane.base.tasks import cancel_and_wait
from controlplane.server.errors import ServerError
from controlplane.server.log import LogLine, relay

log = get_logger("server")

_FIRST_BACKOFF_SECONDS = 0.25
_MAX_BACKOFF_SECONDS = 30.0
# A child that has run for this long resets the backoff.
_STABLE_SECONDS = 60.0
# Time to wait for an exit after each stop signal. This exceeds a card's own shutdown timeout of 12 s.
_STOP_SECONDS = 15.0
# Time to wait for the exit code after a process has closed its output.
_REAP_SECONDS = 2.0
HANG_SECONDS = 30.0
POLL_SECONDS = 2.0


@dataclass(frozen=True, slots=True)
class Exit:
    """The end of a process. `code` is None if the process cannot be reaped, and negative for a signal."""

    code: int | None
    last_line: LogLine

    @property
    def reason(self) -> str:
        if self.code is None:
            return f"ended while its I/O hangs: {self.last_line.text}"
        if self.code < 0:
            return f"ended by signal {-self.code}"
        return f"exited with code {self.code}: {self.last_line.text}"


class Child(ABC):
    """A supervised process. Subclasses implement a single run of the process and its liveness probe.

    Args:
        name: Name in logs and alarms.
        port: The port that is reserved for the process, if any.

    Attributes:
        last_failure: The reason for the most recent exit or failed start. A restart does not reset the value.
    """

    def __init__(self, name: str, port: ReservedPort | None = None) -> None:
        self.name = name
        self._environment = {"AKV_CONFIG_LOG_FORMAT": "json"}  # `relay` converts the lines.
        if port is not None:
            self._environment |= port.environment
        self.last_failure: str | None = None
        self._process: asyncio.subprocess.Process | None = None
        self._hang_deadline = Deadline(0)

    @property
    def running(self) -> bool:
        return self._process is not None

    async def keep_running(self) -> None:
        """Run the process, and restart it after every exit. Cancellation stops the process."""
        backoff = Backoff(_FIRST_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS)
        while True:
            started = time.monotonic()
            try:
                self.last_failure = await self._run_once()
            except (ServerError, OSError) as error:
                self.last_failure = error_text(error)
            if time.monotonic() - started > _STABLE_SECONDS:
                backoff.reset()
            delay = backoff.next()
            log.error("Process is down", name=self.name, reason=self.last_failure, retry_s=round(delay, 1))
            await asyncio.sleep(delay)

    @abstractmethod
    async def is_live(self) -> bool:
        """Return True, and call `_record_answer`, if the process passes its liveness probe."""

    def _record_answer(self) -> None:
        """Record that the process has started, and is not hung."""
        self._hang_deadline = Deadline(HANG_SECONDS)

    async def _wait_hung(self, startup_seconds: float) -> str:
        """Wait until the process is considered hung, and return the failure reason.

        The liveness probe must first pass within `startup_seconds`, and then at least every `HANG_SECONDS`.
        """
        self._hang_deadline = Deadline(startup_seconds)
        while not self._hang_deadline.expired:
            await asyncio.sleep(POLL_SECONDS)
            await self.is_live()
        return "stopped responding"

    @abstractmethod
    async def _run_once(self) -> str:
        """Run the process until it exits or hangs, and return the reason."""

    async def _execute(self, command: Sequence[str], descriptors: Sequence[int] = ()) -> Exit:
        """Run `command`, which inherits `descriptors`, until it exits."""
        guard = child_guard.guard_prefix()
        process = await asyncio.create_subprocess_exec(
            *guard,
            *command,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            pass_fds=descriptors,
            env=os.environ | self._environment,
            cwd="/",  # `python -m` would otherwise import packages from the working directory.
            start_new_session=True,  # Ctrl-C reaches only the parent, which stops its children in order.
        )
        assert process.stdout is not None
        self._process = process
        reader = asyncio.create_task(self._copy_output(process.stdout))
        try:
            # A process that is blocked on a hung drive cannot be reaped, so EOF on its output counts as exit.
            last_line = await asyncio.shield(reader)
        finally:
            await _stop(process, reader)
            self._process = None
        return Exit(process.returncode, last_line)

    async def _copy_output(self, stream: asyncio.StreamReader) -> LogLine:
        """Log each line of the process's output until EOF, and return the last line."""
        last_line = LogLine("")
        while not stream.at_eof():
            with suppress(ValueError):  # The stream drops a line that exceeds its limit.
                if line := (await stream.readline()).decode(errors="replace").rstrip():
                    last_line = relay(self.name, line)
        return last_line


async def _stop(process: asyncio.subprocess.Process, reader: asyncio.Task[LogLine]) -> None:
    for number in (signal.SIGTERM, signal.SIGKILL):
        if not reader.done():
            with suppress(ProcessLookupError):
                process.send_signal(signal.SIGCONT)  # A suspended process cannot handle SIGTERM.
                process.send_signal(number)
            await asyncio.wait([reader], timeout=_STOP_SECONDS)
    await cancel_and_wait(reader)
    with suppress(TimeoutError):
        await asyncio.wait_for(process.wait(), _REAP_SECONDS)
    process._transport.close()  # type: ignore[attr-defined]  # Closing kills the process if it still runs.
