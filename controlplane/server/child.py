"""A child process that is restarted with a backoff, and that cannot outlive its parent."""

from __future__ import annotations

import asyncio
import os
import signal
from abc import abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from controlplane.base import child_guard
from controlplane.base.disk_errors import error_text
from controlplane.base.logging import get_logger
from controlplane.base.reserved_port import ReservedPort
from controlplane.base.supervision import Supervised
from controlplane.base.threads import start_process
from controlplane.server.errors import ServerError
from controlplane.server.log import LogLine, relay

log = get_logger("server")

HANG_SECONDS = 30.0
_MAX_BACKOFF_SECONDS = 30.0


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


class Child(Supervised):
    """A process of the server. Subclasses implement a single run of the process and its liveness probe.

    Args:
        name: Name in logs and alarms.
        port: The port that is reserved for the process, if any.

    Attributes:
        last_failure: The reason for the most recent exit or failed start. A restart does not reset the value.
    """

    def __init__(self, name: str, port: ReservedPort | None = None) -> None:
        super().__init__(HANG_SECONDS, _MAX_BACKOFF_SECONDS, (signal.SIGTERM, signal.SIGKILL))
        self.name = name
        self._environment = {"AKV_CONFIG_LOG_FORMAT": "json"}  # `relay` converts the lines.
        if port is not None:
            self._environment |= port.environment
        self.last_failure: str | None = None

    async def _run(self) -> None:
        try:
            self.last_failure = await self._run_once()
        except (ServerError, OSError) as error:
            self.last_failure = error_text(error)

    async def _back_off(self, seconds: float) -> None:
        log.error("Process is down", name=self.name, reason=self.last_failure, retry_s=round(seconds, 1))
        await asyncio.sleep(seconds)

    @abstractmethod
    async def _run_once(self) -> str:
        """Run the process until it exits or hangs, and return the reason."""

    async def _execute(self, command: Sequence[str], descriptors: Sequence[int] = ()) -> Exit:
        """Run `command`, which inherits `descriptors`, until it exits."""
        guard = child_guard.guard_prefix()
        process = await start_process(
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
        last_line = await self._wait_exit(process, self._copy_output(process.stdout))
        return Exit(process.returncode, last_line)

    async def _copy_output(self, stream: asyncio.StreamReader) -> LogLine:
        """Log each line of the process's output until EOF, and return the last line."""
        last_line = LogLine("")
        while not stream.at_eof():
            with suppress(ValueError):  # The stream drops a line that exceeds its limit.
                if line := (await stream.readline()).decode(errors="replace").rstrip():
                    last_line = relay(self.name, line)
                    self._observe(last_line)
        return last_line

    def _observe(self, line: LogLine) -> None:
        """React to a line of the process's output."""
