"""The shim: a small process that owns one engine and keeps running when the agent exits.

The shim starts the engine, copies the engine's output to rotating logs, stops the engine on SIGTERM and
records the exit status. All imports happen before the engine starts, so upgrading the agent's files does not
affect a running shim.

Usage: `python -m controlplane.fleet.agent.shards.shim DIRECTORY`

Exit codes: 0 = the engine exited, 3 = another shim has the lock, 4 = the spec is unreadable.
"""

from __future__ import annotations

import ctypes
import os
import selectors
import signal
import subprocess
import sys
import time
from contextlib import suppress
from functools import partial
from itertools import islice
from pathlib import Path

import psutil

from controlplane.fleet.agent.files import DocumentError
from controlplane.fleet.agent.logs import RotatingLog, drain_pipe
from controlplane.fleet.agent.process_id import ProcessId, identify
from controlplane.fleet.agent.shards.spec import ShardSpec
from controlplane.fleet.agent.shards.state import (
    TOKEN_VARIABLE,
    Exit,
    ShardDir,
    ShimPhase,
    ShimState,
)

LOCK_SECONDS = 5.0
RECORD_SECONDS = 60.0
CLOSE_SECONDS = 5.0
# Maximum number of output blocks that the shim copies before it checks for signals again.
MAX_BLOCKS_PER_COPY = 16
_EXIT_LOCKED, _EXIT_BAD_SPEC = 3, 4
_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36
_libc = ctypes.CDLL(None, use_errno=True)


class Shim:
    def __init__(self, directory: ShardDir, spec: ShardSpec, token: str) -> None:
        process = identify(os.getpid())
        assert process is not None
        self._directory = directory
        self._spec = spec
        self._state = ShimState(token, "starting", process, started=time.time())
        self._log = RotatingLog(directory.log, spec.log_bytes, spec.log_files)
        self._engine: subprocess.Popen[bytes] | None = None
        self._stop_requested = False
        self._kill_at: float | None = None

    def run(self, signal_fd: int) -> None:
        """Start the engine, wait for it and record its exit. Signal numbers arrive on `signal_fd`."""
        self._set_state("starting")
        try:
            self._engine = self._start()
        except (OSError, ValueError, subprocess.SubprocessError) as error:
            self._record_exit(None, f"{self._spec.argv[0]} can't be started: {error}")
            return
        self._set_state("running", identify(self._engine.pid))
        status = self._supervise(signal_fd)
        self._record_exit(status, None)

    def _start(self) -> subprocess.Popen[bytes]:
        spec = self._spec
        environment = {**spec.env, TOKEN_VARIABLE: self._state.token}
        return subprocess.Popen(
            spec.argv,
            env=environment,
            cwd=spec.cwd,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            preexec_fn=partial(_prepare_child, spec.cgroup),  # noqa: PLW1509 - the shim is single-threaded
        )

    def _supervise(self, signal_fd: int) -> int:
        """Copy output and handle signals until the engine exits. Return its wait status."""
        assert self._engine is not None
        assert self._engine.stdout is not None
        output = self._engine.stdout.fileno()
        os.set_blocking(output, False)
        status: int | None = None
        with selectors.DefaultSelector() as selector:
            selector.register(output, selectors.EVENT_READ)
            selector.register(signal_fd, selectors.EVENT_READ)
            while status is None:
                ready = {key.fd for key, _ in selector.select(self._timeout())}
                if output in ready and not self._copy(output):
                    selector.unregister(output)
                if signal_fd in ready:
                    self._handle_signals(signal_fd)
                self._kill_when_due()
                status = _reap(self._engine.pid)
            self._kill_orphans()
            self._copy_rest(selector, output)
        return status

    def _copy(self, output: int) -> bool:
        """Copy a bounded amount of output to the log. Return False at end of file."""
        for data in islice(drain_pipe(output), MAX_BLOCKS_PER_COPY):
            if not data:
                return False
            self._log.write(data)
        return True

    def _copy_rest(self, selector: selectors.BaseSelector, output: int) -> None:
        """Copy the remaining output, with a deadline in case another process inherited the pipe."""
        deadline = time.monotonic() + CLOSE_SECONDS
        while output in selector.get_map() and time.monotonic() < deadline:
            if not self._copy(output):
                return
            selector.select(0.1)

    def _handle_signals(self, signal_fd: int) -> None:
        numbers = os.read(signal_fd, 4096)
        if signal.SIGTERM in numbers and not self._stop_requested:
            self._stop_requested = True
            self._kill_at = time.monotonic() + self._spec.stop_seconds
            self._set_state("stopping", self._state.engine)
            self._signal_group(signal.SIGTERM)

    def _timeout(self) -> float | None:
        return None if self._kill_at is None else max(0.0, self._kill_at - time.monotonic())

    def _kill_when_due(self) -> None:
        if self._kill_at is not None and time.monotonic() >= self._kill_at:
            self._kill_at = time.monotonic() + 1.0
            self._signal_group(signal.SIGKILL)
            _kill_descendants()

    def _signal_group(self, number: signal.Signals) -> None:
        """Signal the engine's process group. The engine is not reaped yet, so its PID cannot be reused."""
        assert self._engine is not None
        with suppress(ProcessLookupError):
            os.killpg(self._engine.pid, number)

    def _kill_orphans(self) -> None:
        """Kill leftover descendants. As a subreaper, the shim inherits orphans from any session."""
        deadline = time.monotonic() + CLOSE_SECONDS
        while _kill_descendants() and time.monotonic() < deadline:
            time.sleep(0.01)
            _reap(-1)

    def _record_exit(self, status: int | None, error: str | None) -> None:
        code = os.waitstatus_to_exitcode(status) if status is not None else None
        by_signal = code is not None and code < 0
        exit_info = Exit(
            code=None if by_signal else code,
            signal=_signal_name(-code) if code is not None and by_signal else None,
            error=error,
            last_output=self._log.last_output(),
            stop_requested=self._stop_requested,
            at=time.time(),
        )
        self._log.close()
        self._set_state("exited", self._state.engine, exit_info)

    def _set_state(
        self, phase: ShimPhase, engine: ProcessId | None = None, exit_info: Exit | None = None
    ) -> None:
        """Write the shim's state file. A failed write is retried only if it records the engine's exit.

        Write errors never stop the engine.
        """
        old = self._state
        self._state = ShimState(old.token, phase, old.shim, engine, old.started, exit_info)
        deadline = time.monotonic() + (RECORD_SECONDS if exit_info is not None else 0.0)
        while not self._try_write_state():
            if time.monotonic() >= deadline:
                return
            time.sleep(1.0)

    def _try_write_state(self) -> bool:
        try:
            self._directory.write_state(self._state)
        except OSError as error:
            _log_error(f"cannot write state: {error}")
        else:
            return True
        if self._state.exit is None:
            return False
        # The disk may be full, so write into the file that `ShardDir.create` preallocated. Even this write
        # can fail on a copy-on-write file system.
        with suppress(OSError):
            self._directory.write_final_state(self._state)
            return True
        return False


def _log_error(text: str) -> None:
    """Write to shim.err, ignoring errors such as a full disk."""
    with suppress(OSError):
        os.write(sys.stderr.fileno(), f"{text}\n".encode())


def _prepare_child(cgroup: str) -> None:
    """Prepare the engine's process before exec: request SIGKILL when the shim dies, and join the cgroup.

    The engine must not outlive the shim, because the shim is the only reader of the engine's output.
    """
    _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if cgroup:
        descriptor = os.open(f"{cgroup}/cgroup.procs", os.O_WRONLY)
        os.write(descriptor, b"0")
        os.close(descriptor)


def _open_signal_pipe() -> int:
    """Return a descriptor from which received signal numbers can be read."""
    read, write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    # Install no-op handlers instead of SIG_IGN, because the engine would inherit SIG_IGN.
    for number in (signal.SIGTERM, signal.SIGCHLD, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, lambda *_: None)
    signal.set_wakeup_fd(write, warn_on_full_buffer=False)
    return read


def _reap(engine_pid: int) -> int | None:
    """Reap all exited children. Return the wait status of `engine_pid` if it was among them."""
    engine_status = None
    with suppress(ChildProcessError):
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid == 0:
                break
            if pid == engine_pid:
                engine_status = status
    return engine_status


def _kill_descendants() -> int:
    """Send SIGKILL to all descendants and return their number."""
    children = psutil.Process().children(recursive=True)
    for child in children:
        with suppress(psutil.NoSuchProcess):
            child.kill()
    return len(children)


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


def _lock(directory: ShardDir) -> int | None:
    """Take the lock, retrying because the agent holds it briefly to test for a live shim."""
    deadline = time.monotonic() + LOCK_SECONDS
    while (descriptor := directory.lock()) is None and time.monotonic() < deadline:
        time.sleep(0.02)
    return descriptor


def main(arguments: list[str]) -> int:
    signal_fd = _open_signal_pipe()
    directory = ShardDir(Path(arguments[0]))
    if _lock(directory) is None:
        return _EXIT_LOCKED
    try:
        spec, token = directory.spec()
    except DocumentError as error:
        _log_error(str(error))
        return _EXIT_BAD_SPEC
    _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    Shim(directory, spec, token).run(signal_fd)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
