"""Child processes of a local cluster, and polling with a deadline."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Self

import psutil

from controlplane.cluster.etcd import child_guard

DEFAULT_TIMEOUT = 120.0
_STOP_TIMEOUT = 15.0
_POLL_INTERVAL = 0.025
_TAIL_LINES = 15


class LocalClusterError(Exception):
    """The cluster could not be started, or one of its processes failed."""


class WaitTimeoutError(LocalClusterError):
    """A condition did not become true before its deadline."""


class Process:
    """A restartable child process with its own process group and log file.

    The kernel kills the child when the thread that started it exits, so a crashed parent leaves nothing
    behind. Call `start` from a long-lived thread. As a context manager, it starts and stops the child.
    """

    def __init__(self, name: str, command: Sequence[object], log_file: Path) -> None:
        self.name = name
        self.command = command
        self.log_file = log_file
        self._child: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()

    @property
    def pid(self) -> int:
        """The child's PID. Raises LocalClusterError before `start` and after `stop` or `kill`."""
        if self._child is None:
            raise LocalClusterError(f"{self.name} is not running")
        return self._child.pid

    @property
    def running(self) -> bool:
        return self._child is not None and self._child.poll() is None

    def start(self) -> None:
        """Start the process unless it is running. Its output is appended to the log file."""
        if self.running:
            return
        guard = [sys.executable, "-I", "-S", child_guard.__file__, os.getpid()]
        self.log_file.parent.mkdir(parents=True, exist_ok=True)
        with self.log_file.open("ab") as log:
            self._child = subprocess.Popen(
                [str(argument) for argument in (*guard, *self.command)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def stop(self) -> None:
        """Send SIGTERM, and SIGKILL if the process has not exited after a grace period."""
        if self._child is not None and self.running:
            self.resume()
            self._child.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._child.wait(_STOP_TIMEOUT)
        self.kill()

    def kill(self) -> None:
        """Send SIGKILL to the process group and wait for the process to exit."""
        child, self._child = self._child, None
        if child is not None and child.poll() is None:
            os.killpg(child.pid, signal.SIGKILL)
            child.wait(DEFAULT_TIMEOUT)

    def suspend(self) -> None:
        """Freeze the process with SIGSTOP. Its connections stay open."""
        suspend(self.pid)

    def resume(self) -> None:
        os.killpg(self.pid, signal.SIGCONT)

    def check(self) -> None:
        """Raise LocalClusterError if the process exited without `stop` or `kill` being called."""
        child = self._child
        if child is not None and child.poll() is not None:
            tail = "\n    ".join(self.read_log().splitlines()[-_TAIL_LINES:])
            raise LocalClusterError(
                f"{self.name} exited with code {child.returncode}; last lines of {self.log_file}:\n    {tail}"
            )

    def read_log(self) -> str:
        return self.log_file.read_text(encoding="utf-8", errors="replace")


def wait_until(
    condition: Callable[[], object],
    description: str,
    timeout: float = DEFAULT_TIMEOUT,
    processes: Iterable[Process] = (),
) -> float:
    """Poll `condition` until it is true.

    Args:
        condition: The predicate to poll.
        description: Completes "timed out waiting for ..." in the error message.
        timeout: Seconds to wait.
        processes: Processes whose unexpected exit aborts the wait.

    Returns:
        The elapsed time in seconds.

    Raises:
        WaitTimeoutError: The deadline passed.
        LocalClusterError: One of `processes` exited.
    """
    started = time.monotonic()
    while not condition():
        for process in processes:
            process.check()
        if time.monotonic() - started > timeout:
            raise WaitTimeoutError(f"timed out after {timeout:.0f} s waiting for {description}")
        time.sleep(_POLL_INTERVAL)
    return time.monotonic() - started


def suspend(pid: int) -> None:
    """Send SIGSTOP and wait until every thread has stopped."""
    process = psutil.Process(pid)
    process.suspend()

    def stopped() -> bool:
        with contextlib.suppress(psutil.NoSuchProcess):  # A thread may exit just before the signal arrives.
            return all(psutil.Process(t.id).status() == psutil.STATUS_STOPPED for t in process.threads())
        return False

    wait_until(stopped, f"process {pid} to stop")


def find_program(name: str) -> str:
    """Return the path of a program installed next to the interpreter or on PATH.

    Raises:
        LocalClusterError: The program was not found.
    """
    scripts = str(Path(sys.executable).parent)
    path = shutil.which(name, path=os.pathsep.join([scripts, os.environ.get("PATH", os.defpath)]))
    if path is None:
        raise LocalClusterError(f"{name} not found in {scripts} or on PATH; run `make setup`")
    return path


def python_module(module: str, *arguments: object) -> list[str]:
    """Return the command line that runs a module with this interpreter."""
    return [sys.executable, "-m", module, *map(str, arguments)]


def free_port(address: str, preferred: int = 0) -> int:
    """Return `preferred` if it is free on `address`, otherwise any free TCP port."""
    try:
        listener = socket.create_server((address, preferred))
    except OSError:
        listener = socket.create_server((address, 0))
    with listener:
        return int(listener.getsockname()[1])
