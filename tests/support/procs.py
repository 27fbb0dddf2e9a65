"""The process harness of `akv.cli.local`, extended with access to a child's log lines and events."""

from __future__ import annotations

import contextlib
import io
import json
import os
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO, Any, Self, TypeVar

from akv.cli.local.process import DEFAULT_TIMEOUT, Process, suspend, wait_until
from controlplane.base.programs import python_module
from tests.support.paths import REPO_ROOT

__all__ = [
    "ARRIVED",
    "DEFAULT_TIMEOUT",
    "GUARD",
    "Program",
    "descriptors",
    "python_environment",
    "python_module",
    "suspend",
    "wait_until",
]

KEPT_LINES = 20_000
# Field added to each event: its arrival time in Unix seconds. The child's own clock may be skewed.
ARRIVED = "arrived"

# Kills a child when its parent dies, as `child_guard` does, but without starting a Python interpreter for
# each of thousands of processes.
GUARD = ("/usr/bin/setpriv", "--pdeathsig", "KILL")
# The kernel sends that signal when the parent thread exits, so children are started from a thread that lives
# for the whole test run.
_PARENT_THREAD = ThreadPoolExecutor(1)

T = TypeVar("T")


def descriptors(pid: int) -> list[str]:
    """Return the targets of a process's open file descriptors."""
    found = []
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            found.append(os.readlink(link))
    return found


def python_environment(extra: Mapping[str, str] | None = None) -> dict[str, str]:
    """The environment of our programs run from the source tree."""
    paths = [str(REPO_ROOT), os.environ.get("PYTHONPATH", "")]
    # Skip loading the system CAs, which slows startup, and limit etcd to one core.
    tuning = {"SSL_CERT_FILE": os.devnull, "GOMAXPROCS": "1"}
    path = {"PYTHONPATH": os.pathsep.join(filter(None, paths))}
    return {**os.environ, **path, **tuning, **(extra or {})}


class Program(Process):
    """A process that starts at once and whose output is kept in memory.

    Any thread may start a program. Signals go only to its process, not to its process group, so that tests
    can observe what happens to its children.
    """

    stop_timeout = DEFAULT_TIMEOUT

    def __init__(
        self,
        command: Sequence[str | Path],
        *,
        env: Mapping[str, str] | None = None,
        name: str | None = None,
    ) -> None:
        super().__init__(name or Path(command[0]).name, command, Path(os.devnull))
        self.lines: deque[str] = deque(maxlen=KEPT_LINES)
        # Parsed once, because waiting tests scan them repeatedly.
        self._events: deque[dict[str, Any]] = deque(maxlen=KEPT_LINES)
        self._changed = threading.Condition(threading.RLock())
        self._environment = python_environment() if env is None else env
        self.start()

    def __enter__(self) -> Self:
        return self

    def events(self, name: str | None = None) -> list[dict[str, Any]]:
        """Return the log lines that are JSON objects, optionally filtered by event name."""
        with self._changed:
            return [event for event in self._events if name is None or event.get("event") == name]

    def wait_event(
        self,
        name: str,
        seconds: float = DEFAULT_TIMEOUT,
        where: Callable[[dict[str, Any]], bool] = lambda _: True,
    ) -> dict[str, Any]:
        """Wait for the first event `name` that satisfies `where`. A timeout raises AssertionError."""
        return self._wait(
            lambda: next((event for event in self.events(name) if where(event)), None),
            f"event {name!r}",
            seconds,
        )

    def wait_line(self, text: str, seconds: float = DEFAULT_TIMEOUT) -> str:
        """Wait for the first line that contains `text`, and return it."""
        return self._wait(
            lambda: next((x for x in list(self.lines) if text in x), None), f"line {text!r}", seconds
        )

    def wait_exit(self, seconds: float = DEFAULT_TIMEOUT) -> int:
        """Wait for the process to exit by itself, and return its exit code."""
        assert self._child is not None
        try:
            code = self._child.wait(seconds)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"{self.name} still runs after {seconds} s\n{self.tail()}") from None
        self.kill()
        return code

    def kill(self) -> None:
        """Send SIGKILL, and wait for the exit and the rest of the output."""
        super().kill()
        self._reader.join(5)

    def send_signal(self, number: int) -> None:
        assert self._child is not None
        self._child.send_signal(number)

    def read_log(self) -> str:
        return self.tail(KEPT_LINES)

    def tail(self, count: int = 30) -> str:
        """Return the last lines of output."""
        with self._changed:
            return "\n".join(list(self.lines)[-count:])

    def _spawn(self) -> subprocess.Popen[bytes]:
        child = _PARENT_THREAD.submit(
            subprocess.Popen[bytes],
            [str(argument) for argument in (*GUARD, *self.command)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=self._environment,
            # Linux divides CPU time among sessions. If a cluster's processes shared one session, other tests
            # would starve them.
            start_new_session=True,
        ).result()
        self._reader = threading.Thread(target=self._read, args=[child.stdout], daemon=True)
        self._reader.start()
        return child

    def _read(self, pipe: IO[bytes]) -> None:
        with io.TextIOWrapper(pipe, errors="replace") as output:
            for line in output:
                event = _json_event(line)
                with self._changed:
                    self.lines.append(line.rstrip("\n"))
                    if event is not None:
                        self._events.append({**event, ARRIVED: time.time()})
                    self._changed.notify_all()
        with self._changed:
            self._changed.notify_all()

    def _wait(self, probe: Callable[[], T | None], what: str, seconds: float) -> T:
        deadline = time.monotonic() + seconds
        with self._changed:
            while True:
                found = probe()
                if found is not None:
                    return found
                if not self._reader.is_alive() or time.monotonic() > deadline:
                    break
                self._changed.wait(min(0.2, max(0.0, deadline - time.monotonic())))
        state = f"exited with {self.returncode}" if self.returncode is not None else "runs"
        raise AssertionError(f"{self.name} ({state}): no {what} within {seconds} s\n{self.tail()}")


def _json_event(line: str) -> dict[str, Any] | None:
    if not line.startswith("{"):
        return None
    try:
        value = json.loads(line)
    except json.JSONDecodeError:
        return None
    return value if isinstance(value, dict) else None
