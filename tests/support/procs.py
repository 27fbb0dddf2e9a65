"""The process harness of `akv.cli.local`, extended with access to a child's log lines and events."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import select
import subprocess
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO, Any, NamedTuple, NewType, Self, TypeVar

from akv.cli.local.process import DEFAULT_TIMEOUT, Process, suspend, wait_until
from controlplane.base.programs import python_module
from tests.support.paths import REPO_ROOT

__all__ = [
    "ARRIVED",
    "DEFAULT_TIMEOUT",
    "GUARD",
    "START",
    "Mark",
    "Program",
    "descriptors",
    "mark_logs",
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

# A position in the output of all programs, from `mark_logs`.
Mark = NewType("Mark", int)
# The position before every line. Use it only for a line that the program's start causes.
START = Mark(0)

_POSITIONS = itertools.count(1)
_PROGRAMS: weakref.WeakSet[Program] = weakref.WeakSet()
_PROGRAMS_LOCK = threading.Lock()
_PIPE_BYTES = 1 << 20
_POLL_MS = 200

T = TypeVar("T")


class _Line(NamedTuple):
    position: int
    text: str
    # Parsed once, because waiting tests scan the events repeatedly. None if the line is not a JSON object.
    event: dict[str, Any] | None


def mark_logs() -> Mark:
    """Return a mark that follows every line that any program has written so far.

    Take the mark before the action whose log line the test expects. The mark is also valid for programs that
    start later.
    """
    with _PROGRAMS_LOCK:
        programs = list(_PROGRAMS)
    for program in programs:
        program.collect_output()
    return Mark(next(_POSITIONS))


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
        self._lines: deque[_Line] = deque(maxlen=KEPT_LINES)
        self._pipe: IO[bytes] | None = None
        self._unfinished_line = b""
        self._changed = threading.Condition(threading.RLock())
        self._environment = python_environment() if env is None else env
        with _PROGRAMS_LOCK:
            _PROGRAMS.add(self)
        self.start()

    def __enter__(self) -> Self:
        return self

    @property
    def lines(self) -> list[str]:
        """The lines that the program has written so far."""
        return [line.text for line in self._lines_after(START)]

    def events(self, name: str | None = None, *, after: Mark = START) -> list[dict[str, Any]]:
        """Return the log lines that are JSON objects, optionally filtered by event name."""
        events = [line.event for line in self._lines_after(after) if line.event is not None]
        return [event for event in events if name is None or event.get("event") == name]

    def wait_event(
        self,
        name: str,
        seconds: float = DEFAULT_TIMEOUT,
        *,
        after: Mark,
        where: Callable[[dict[str, Any]], bool] = lambda _: True,
    ) -> dict[str, Any]:
        """Return the first event `name` that follows the mark and satisfies `where`.

        Raises:
            AssertionError: The program exited, or `seconds` passed, without such an event.
        """
        return self._wait(
            lambda: next(filter(where, self.events(name, after=after)), None), f"event {name!r}", seconds
        )

    def wait_line(self, text: str, seconds: float = DEFAULT_TIMEOUT, *, after: Mark) -> str:
        """Return the first line that follows the mark and contains `text`. Fails as `wait_event` does."""
        return self._wait(
            lambda: next((line.text for line in self._lines_after(after) if text in line.text), None),
            f"line {text!r}",
            seconds,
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
        return "\n".join(self.lines[-count:])

    def collect_output(self) -> None:
        """Read what the pipe holds, so that the caller does not depend on the reader thread's progress."""
        with self._changed:
            if self._pipe is None:
                return
            try:
                chunk = os.read(self._pipe.fileno(), _PIPE_BYTES)
            except BlockingIOError:
                return
            lines = (self._unfinished_line + chunk).splitlines(keepends=True)
            self._unfinished_line = lines.pop() if chunk and not chunk.endswith(b"\n") else b""
            for line in lines:
                text = line.decode(errors="replace").rstrip("\r\n")
                self._lines.append(_Line(next(_POSITIONS), text, _json_event(text)))
            if not chunk:
                self._pipe.close()
                self._pipe = None
            self._changed.notify_all()

    def _lines_after(self, mark: Mark) -> list[_Line]:
        with self._changed:
            self.collect_output()
            return [line for line in self._lines if line.position > mark]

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
        assert child.stdout is not None
        os.set_blocking(child.stdout.fileno(), False)
        self._pipe = child.stdout
        self._reader = threading.Thread(
            target=self._read, args=[child.stdout, child.stdout.fileno()], daemon=True
        )
        self._reader.start()
        return child

    def _read(self, pipe: IO[bytes], descriptor: int) -> None:
        readable = select.poll()
        readable.register(descriptor, select.POLLIN)
        while self._pipe is pipe:
            # Another thread may close the pipe, which would not wake this one.
            readable.poll(_POLL_MS)
            self.collect_output()

    def _wait(self, probe: Callable[[], T | None], what: str, seconds: float) -> T:
        deadline = time.monotonic() + seconds
        with self._changed:
            while True:
                found = probe()
                if found is not None:
                    return found
                if self._pipe is None or time.monotonic() > deadline:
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
    return {**value, ARRIVED: time.time()} if isinstance(value, dict) else None
