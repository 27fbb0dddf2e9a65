"""`akv-supervisor`: the first process of a gateway container.

Kubernetes takes a pod out of its Services while any of its containers restarts, with a back-off of up to five
minutes. The supervisor restarts the gateway process inside the container instead. It reads no configuration
and imports no third-party library, so that it stays small and shares no cause of failure with its child.

If a process dies while one of its threads waits for a hung drive, the process closes its descriptors but
cannot be reaped. Like `akv serve`, the supervisor therefore passes a pipe to the child, and treats EOF on the
pipe as the child's exit.
"""

from __future__ import annotations

import argparse
import json
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Sequence
from contextlib import suppress

from controlplane.base.version import package_commit, package_version, program_version

PROGRAM = "akv-supervisor"

# All times are in seconds. PROBE_TIMEOUT and PROBE_INTERVAL apply to the liveness probe.
STARTUP_TIMEOUT = 120.0
HANG_TIMEOUT = 15.0
PROBE_TIMEOUT = 5.0
PROBE_INTERVAL = 2.0
# Time to wait for the child's exit code after the child has closed its pipe.
REAP_TIMEOUT = 5.0
FIRST_BACKOFF = 0.25
MAX_BACKOFF = 10.0
# A child that has run for this long resets the back-off.
STABLE_UPTIME = 60.0

_STOP_SIGNALS = {signal.SIGTERM, signal.SIGINT}
_SIGNALS = {*_STOP_SIGNALS, signal.SIGHUP, signal.SIGCHLD}
_EPILOG = f"""\
COMMAND is restarted after every exit, within {MAX_BACKOFF:g} s. It is killed if /livez has not passed for
{HANG_TIMEOUT:g} s, or for {STARTUP_TIMEOUT:g} s after its start. SIGHUP, SIGINT and SIGTERM are forwarded.
After SIGINT or SIGTERM, the supervisor exits with COMMAND and reports its exit code.
If COMMAND dies but a hung drive delays its exit, the supervisor does not wait for the drive.
"""


class Supervisor:
    """Runs one instance of a command at a time. The caller must first block the signals in `_SIGNALS`."""

    def __init__(self, command: list[str], probe_port: int) -> None:
        self._command = command
        self._probe_port = probe_port
        self._child: int | None = None
        self._exit_code = 0
        self._stopping = False
        self._dropped_events = 0

    def run(self) -> int:
        """Restart the command until SIGTERM or SIGINT, and return the exit code for this process."""
        self._log("Starting", level="info", release=package_version(), commit=package_commit())
        backoff = FIRST_BACKOFF
        while True:
            started = time.monotonic()
            exit_code = self._run_child()
            if self._stopping:
                return exit_code
            if time.monotonic() - started > STABLE_UPTIME:
                backoff = FIRST_BACKOFF
            self._log("Process exited; restarting it", exit_code=exit_code, delay_seconds=backoff)
            restart_at = time.monotonic() + backoff
            while not self._stopping and (remaining := restart_at - time.monotonic()) > 0:
                self._handle_signal(remaining)
            if self._stopping:
                return 0
            backoff = min(2 * backoff, MAX_BACKOFF)

    def _run_child(self) -> int:
        """Run the command until it has closed its descriptors, and return its exit code, or 1 if unknown."""
        read_end, write_end = os.pipe()
        os.set_inheritable(write_end, True)
        try:
            self._child = os.posix_spawnp(self._command[0], self._command, os.environ, setsigmask=())
        except OSError as error:
            self._log("Process cannot be started", error=error.strerror)
            self._exit_code = 127
        os.close(write_end)
        self._watch_child(read_end)
        os.close(read_end)

        deadline = time.monotonic() + REAP_TIMEOUT
        while self._child is not None and (remaining := deadline - time.monotonic()) > 0:
            self._handle_signal(remaining)
        if self._child is not None:
            self._log("Process ended while its I/O hangs", pid=self._child)
            os.kill(self._child, signal.SIGKILL)  # The child may have closed the pipe without exiting.
            self._child = None
            self._exit_code = 1
        return self._exit_code

    def _watch_child(self, pipe: int) -> None:
        """Wait until the child is reaped or closes the pipe. Kill the child if `/livez` keeps failing."""
        deadline = time.monotonic() + STARTUP_TIMEOUT
        while self._child is not None and not select.select([pipe], [], [], 0)[0]:
            if is_live(self._probe_port):
                deadline = time.monotonic() + HANG_TIMEOUT
            elif time.monotonic() > deadline:
                self._log("Process is hung; killing it", probe_port=self._probe_port)
                os.kill(self._child, signal.SIGKILL)
                deadline = time.monotonic() + STARTUP_TIMEOUT
            self._handle_signal(PROBE_INTERVAL)

    def _handle_signal(self, timeout: float) -> None:
        received = signal.sigtimedwait(_SIGNALS, timeout)
        if received is None:
            return
        if received.si_signo == signal.SIGCHLD:
            self._reap()
            return
        self._stopping |= received.si_signo in _STOP_SIGNALS
        if self._child is not None:
            os.kill(self._child, received.si_signo)

    def _reap(self) -> None:
        """Reap all exited children, including the orphans that a container's first process inherits."""
        try:
            while (exited := os.waitpid(-1, os.WNOHANG))[0]:
                if exited[0] == self._child:
                    code = os.waitstatus_to_exitcode(exited[1])
                    self._child, self._exit_code = None, code if code >= 0 else 128 - code
        except ChildProcessError:
            pass

    def _log(self, event: str, **fields: object) -> None:
        """Write a line to stderr, or drop the line if the reader has stalled or gone away."""
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        common = {"level": "error", "program": PROGRAM, "time": now, "process": self._command[0]}
        if self._dropped_events:
            fields["dropped_events"] = self._dropped_events
        line = json.dumps({"event": event} | common | fields) + "\n"
        with suppress(OSError):
            if select.select([], [2], [], 0)[1]:
                os.write(2, line.encode())
                self._dropped_events = 0
                return
        self._dropped_events += 1


def is_live(port: int) -> bool:
    """Return True if `/livez` on this loopback port answers with status 200."""
    try:
        with socket.socket() as connection:
            connection.settimeout(PROBE_TIMEOUT)
            connection.connect(("127.0.0.1", port))
            connection.sendall(b"GET /livez HTTP/1.0\r\n\r\n")
            return connection.recv(4096).split()[1:2] == [b"200"]
    except OSError:
        return False


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        prog=PROGRAM,
        description="Keeps a gateway process running inside its container.",
        epilog=_EPILOG,
    )
    parser.add_argument("--version", action="version", version=program_version(PROGRAM))
    parser.add_argument("--probe-port", type=int, required=True, metavar="PORT", help="port of /livez")
    parser.add_argument(
        "command", nargs="+", metavar="COMMAND", help="the program and its arguments, after --"
    )
    options = parser.parse_args(arguments)
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    supervisor = Supervisor(options.command, options.probe_port)
    sys.exit(supervisor.run())


if __name__ == "__main__":
    main()
