"""`akv-supervisor`: the first process of a gateway container.

Kubernetes takes a pod out of its Services while any of its containers restarts, with a back-off of up to five
minutes. The supervisor restarts the gateway process inside the container instead. It reads no configuration
and imports only the standard library, so that it stays small and shares no cause of failure with its child.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import socket
import sys
import time
from collections.abc import Sequence

PROGRAM = "akv-supervisor"

# All in seconds.
STARTUP_TIMEOUT = 120.0
HANG_TIMEOUT = 15.0
PROBE_TIMEOUT = 5.0
PROBE_INTERVAL = 2.0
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
"""


class Supervisor:
    """Runs one instance of a command at a time. The caller must block the signals that it waits for."""

    def __init__(self, command: list[str], probe_port: int) -> None:
        self._command = command
        self._probe_port = probe_port
        self._child: int | None = None
        self._exit_code = 0
        self._stopping = False

    def run(self) -> int:
        """Restart the command until SIGTERM or SIGINT, and return the exit code for this process."""
        backoff = FIRST_BACKOFF
        while True:
            started = time.monotonic()
            self._run_child()
            if self._stopping:
                return self._exit_code
            if time.monotonic() - started > STABLE_UPTIME:
                backoff = FIRST_BACKOFF
            self._log("Process exited; restarting it", exit_code=self._exit_code, delay_seconds=backoff)
            restart_at = time.monotonic() + backoff
            while not self._stopping and (remaining := restart_at - time.monotonic()) > 0:
                self._handle_signal(remaining)
            if self._stopping:
                return 0
            backoff = min(2 * backoff, MAX_BACKOFF)

    def _run_child(self) -> None:
        """Return only after the child is reaped. Until then it may still write to its clients' buffers."""
        try:
            self._child = os.posix_spawnp(self._command[0], self._command, os.environ, setsigmask=())
        except OSError as error:
            self._log("Process cannot be started", error=error.strerror)
            self._exit_code = 127
            return
        deadline = time.monotonic() + STARTUP_TIMEOUT
        while self._child is not None:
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
        """Collect the child, and the orphans that a container's first process inherits."""
        try:
            while (exited := os.waitpid(-1, os.WNOHANG))[0]:
                if exited[0] == self._child:
                    code = os.waitstatus_to_exitcode(exited[1])
                    self._child, self._exit_code = None, code if code >= 0 else 128 - code
        except ChildProcessError:
            pass

    def _log(self, event: str, **fields: object) -> None:
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        common = {"level": "error", "program": PROGRAM, "time": now, "process": self._command[0]}
        sys.stderr.write(json.dumps({"event": event} | common | fields) + "\n")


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


class _PrintVersion(argparse.Action):
    def __call__(self, *_: object, **__: object) -> None:
        from controlplane.base.version import program_version  # noqa: PLC0415 - costs megabytes

        sys.stdout.write(f"{program_version(PROGRAM)}\n")
        sys.exit(0)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        prog=PROGRAM,
        description="Keeps a gateway process running inside its container.",
        epilog=_EPILOG,
    )
    parser.add_argument("--version", action=_PrintVersion, nargs=0, help="show the version and exit")
    parser.add_argument("--probe-port", type=int, required=True, metavar="PORT", help="port of /livez")
    parser.add_argument(
        "command", nargs="+", metavar="COMMAND", help="the program and its arguments, after --"
    )
    options = parser.parse_args(arguments)
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    sys.exit(Supervisor(options.command, options.probe_port).run())


if __name__ == "__main__":
    main()
