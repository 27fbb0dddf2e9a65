"""A child process that is restarted with a backoff, and that cannot outlive its parent."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress

from controlplane.base.backoff import Backoff, Deadline
from controlplane.base.disk_errors import error_text
from controlplane.base.logging import get_logger
from controlplane.base.tasks import cancel_and_wait
from controlplane.cluster.etcd import child_guard
from server.errors import ServerError

log = get_logger("server")

_FIRST_BACKOFF_SECONDS = 0.25
_MAX_BACKOFF_SECONDS = 30.0
# A child that has run for this long resets the backoff.
_STABLE_SECONDS = 60.0
# A card gives up on its drive after 12 s.
_STOP_SECONDS = 15.0
# From the end of a process's output to its exit code.
_REAP_SECONDS = 2.0
HANG_SECONDS = 30.0
POLL_SECONDS = 2.0

Output = Callable[[str], None]


class Child(ABC):
    """A supervised process. Subclasses implement one run of it, and its liveness probe.

    Args:
        name: Name in logs and alarms.
        output: Called on the event loop with each line that the process prints, prefixed with `name`.

    Attributes:
        running: True while the process exists.
        last_failure: The reason why the latest attempt ended, even if another is running now.
    """

    def __init__(self, name: str, output: Output) -> None:
        self.name = name
        self.running = False
        self.last_failure: str | None = None
        self._output = output

    async def keep_running(self) -> None:
        """Restart the process until cancelled, and then stop it."""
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
            log.warning("Process is down", name=self.name, reason=self.last_failure, retry_s=round(delay, 1))
            await asyncio.sleep(delay)

    @abstractmethod
    async def is_live(self) -> bool:
        """Return True if the process answers."""

    async def _wait_hung(self, startup_seconds: float) -> str:
        """Return the reason once the process stops answering, or has not begun to in `startup_seconds`."""
        deadline = Deadline(startup_seconds)
        while not deadline.expired:
            await asyncio.sleep(POLL_SECONDS)
            if await self.is_live():
                deadline = Deadline(HANG_SECONDS)
        return "stopped responding"

    @abstractmethod
    async def _run_once(self) -> str:
        """Run the process to its end, and return the reason for that."""

    async def _execute(self, command: Sequence[str], descriptors: Sequence[int] = ()) -> str:
        guard = [sys.executable, "-I", "-S", "-B", child_guard.__file__, str(os.getpid())]
        process = await asyncio.create_subprocess_exec(
            *guard,
            *command,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            pass_fds=descriptors,
            cwd="/",  # `python -m` would import packages from the user's directory.
            start_new_session=True,  # Ctrl-C reaches only the parent, which stops its children in order.
        )
        assert process.stdout is not None
        self.running = True
        reader = asyncio.create_task(self._copy_output(process.stdout))
        try:
            # A process that waits for a hung drive cannot be reaped, so the end of its output is its end.
            last_line = await asyncio.shield(reader)
        finally:
            await _stop(process, reader)
            self.running = False
        code = process.returncode
        if code is None:
            return f"ended while its I/O hangs: {last_line}"
        return f"ended by signal {-code}" if code < 0 else f"exited with code {code}: {last_line}"

    async def _copy_output(self, stream: asyncio.StreamReader) -> str:
        """Return the last line."""
        last_line = ""
        while not stream.at_eof():
            with suppress(ValueError):  # The stream drops a line that exceeds its limit.
                if line := (await stream.readline()).decode(errors="replace").strip():
                    last_line = line
                    self._output(f"{self.name}: {line}")
        return last_line


async def _stop(process: asyncio.subprocess.Process, reader: asyncio.Task[str]) -> None:
    for number in (signal.SIGTERM, signal.SIGKILL):
        if not reader.done():
            with suppress(ProcessLookupError):
                process.send_signal(signal.SIGCONT)  # A suspended process handles no SIGTERM.
                process.send_signal(number)
            await asyncio.wait([reader], timeout=_STOP_SECONDS)
    await cancel_and_wait(reader)
    with suppress(TimeoutError):
        await asyncio.wait_for(process.wait(), _REAP_SECONDS)
    process._transport.close()  # type: ignore[attr-defined]  # This kills a process that is left.
