"""Child processes of a local cluster, and polling with a deadline."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Self, TypeVar

import psutil

from controlplane.base import child_guard

DEFAULT_TIMEOUT = 120.0
_POLL_INTERVAL = 0.025
_TAIL_LINES = 15

T = TypeVar("T")


class LocalClusterError(Exception):
    """The cluster could not be started, or one of its processes failed."""


class WaitTimeoutError(LocalClusterError):
    """A condition did not become true before its deadline."""


class Process:
    """A restartable child process with its own process group and log file.

    The kernel kills the child when the thread that started it exits, so a crashed parent leaves no orphans.
    Call `start` from a long-lived thread. A `with` block starts and stops the child.

    Args:
        name: Name in error messages.
        command: Program and arguments, each converted with `str`.
        log_file: Receives both stdout and stderr.
    """

    # Seconds between SIGTERM and SIGKILL.
    stop_timeout = 15.0
    # A wrapper, such as `nsenter`, that is prepended to the command.
    launcher: Sequence[str] = ()

    def __init__(self, name: str, command: Sequence[object], log_file: Path) -> None:
        self.name = name
        self.command = command
        self.log_file = log_file
        self._child: subprocess.Popen[bytes] | None = None
        self._killed = False

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()

    @property
    def pid(self) -> int:
        """The child's PID.

        Raises:
            LocalClusterError: The child was never started.
        """
        if self._child is None:
            raise LocalClusterError(f"{self.name} was not started")
        return self._child.pid

    @property
    def returncode(self) -> int | None:
        """The exit code, negative after a signal, or None until the child has exited."""
        return None if self._child is None else self._child.poll()

    @property
    def running(self) -> bool:
        return self._child is not None and self.returncode is None

    def start(self) -> None:
        """Start the process unless it is running, and return immediately. Output is appended to the log."""
        if not self.running:
            self._child = self._spawn()
            self._killed = False

    def stop(self) -> int | None:
        """Send SIGTERM, and SIGKILL after `stop_timeout`, and block until the process has exited.

        Returns:
            The exit code, which is negative after a signal, or None if the process was never started.
        """
        if self._child is not None and self.running:
            self.resume()
            self._child.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._child.wait(self.stop_timeout)
        self.kill()
        return self.returncode

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        self._killed = True
        if self._child is not None:
            self.send_signal(signal.SIGKILL)
            self._child.wait(DEFAULT_TIMEOUT)

    def suspend(self) -> None:
        """Freeze the process with SIGSTOP. Its connections stay open."""
        suspend(self.pid)

    def resume(self) -> None:
        self.send_signal(signal.SIGCONT)

    def send_signal(self, number: int) -> None:
        """Signal the process group, unless the process has exited."""
        if self.running:
            os.killpg(self.pid, number)

    def check(self) -> None:
        """Detect a crash.

        Raises:
            LocalClusterError: The process exited without `stop` or `kill`. The message includes the last
                lines of the log.
        """
        if self.returncode is not None and not self._killed:
            tail = "\n    ".join(self.read_log().splitlines()[-_TAIL_LINES:])
            raise LocalClusterError(
                f"{self.name} exited with code {self.returncode}; last lines of {self.log_file}:\n    {tail}"
            )

    def read_log(self) -> str:
        return self.log_file.read_text(encoding="utf-8", errors="replace")

    def _spawn(self) -> subprocess.Popen[bytes]:
        guard = child_guard.guard_prefix()
        self.log_file.parent.mkdir(parents=True, exist_ok=True)
        with self.log_file.open("ab") as log:
            return subprocess.Popen(
                [str(argument) for argument in (*self.launcher, *guard, *self.command)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )


def wait_until(
    condition: Callable[[], T | None],
    description: str,
    timeout: float = DEFAULT_TIMEOUT,
    processes: Iterable[Process] = (),
    every: float = _POLL_INTERVAL,
) -> T:
    """Poll `condition` and return its first true result.

    Args:
        condition: The predicate to poll.
        description: Completes "timed out waiting for ..." in the error message.
        timeout: Seconds to wait.
        processes: Processes whose unexpected exit aborts the wait.
        every: Seconds between polls.

    Raises:
        WaitTimeoutError: The deadline passed.
        LocalClusterError: One of `processes` exited.
    """
    started = time.monotonic()
    while not (result := condition()):
        for process in processes:
            process.check()
        if time.monotonic() - started > timeout:
            raise WaitTimeoutError(f"timed out after {timeout:.0f} s waiting for {description}")
        time.sleep(every)
    return result


def _waits_for_drive(thread: psutil.Process) -> bool:
    """Return True for a queued I/O without io_uring. Its thread stops only when the drive has answered."""
    return thread.status() == psutil.STATUS_DISK_SLEEP and thread.name() == "akv-drive-io"


def suspend(pid: int) -> None:
    """Send SIGSTOP and wait until every thread has stopped or the process has exited."""
    process = psutil.Process(pid)
    process.suspend()

    def stopped() -> bool:
        with contextlib.suppress(psutil.NoSuchProcess):  # A thread may exit just before the signal arrives.
            threads = [psutil.Process(thread.id) for thread in process.threads()]
            states = {thread.status() for thread in threads if not _waits_for_drive(thread)}
            return states <= {psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE}
        return not process.is_running()

    wait_until(stopped, f"process {pid} to stop")
