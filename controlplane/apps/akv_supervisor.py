"""`akv-supervisor`: the first process of a gateway container.

Kubernetes takes a pod out of its Services while any of its containers restarts, with a back-off of up to five
minutes. The supervisor restarts the gateway process inside the container instead. It reads no configuration
and imports no third-party library, so that it stays small and shares no cause of failure with its child.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Sequence
from contextlib import closing, suppress

from controlplane.base.memory_keeper import find_keepers, wait_for_keepers
from controlplane.base.supervision import Supervised
from controlplane.base.tasks import until_first, wait_for_event
from controlplane.base.threads import start_process
from controlplane.base.version import package_commit, package_version, program_version

PROGRAM = "akv-supervisor"

# All times are in seconds.
STARTUP_TIMEOUT = 120.0
HANG_TIMEOUT = 15.0
PROBE_TIMEOUT = 5.0
MAX_BACKOFF = 10.0

_EPILOG = f"""\
COMMAND is restarted after every exit, within {MAX_BACKOFF:g} s. It is killed if /livez has not passed for
{HANG_TIMEOUT:g} s, or for {STARTUP_TIMEOUT:g} s after its start. SIGHUP, SIGINT and SIGTERM are forwarded.
After SIGINT or SIGTERM, the supervisor exits with COMMAND and reports its exit code.
If COMMAND dies but a hung drive delays its exit, the supervisor does not wait for the drive.
"""


class Supervisor(Supervised):
    """Runs one instance of a command at a time."""

    def __init__(self, command: list[str], probe_port: int) -> None:
        super().__init__(HANG_TIMEOUT, MAX_BACKOFF, (signal.SIGKILL,))
        self._command = command
        self._probe_port = probe_port
        self._exit_code = 0
        self._stopping = asyncio.Event()
        self._dropped_events = 0

    async def run(self) -> None:
        """Restart the command until SIGTERM or SIGINT, and then raise SystemExit."""
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGHUP, self.send_signal, signal.SIGHUP)
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._stop, number)
        self._log("Starting", level="info", release=package_version(), commit=package_commit())
        try:
            await self.keep_running()
        finally:
            self._wait_for_memory()

    def _wait_for_memory(self) -> None:
        """Show why the container still exists. Linux ends it only when the memory tier has been freed."""
        adopted = [keeper.pid for keeper in find_keepers() if keeper.parent == os.getpid()]
        wait_for_keepers(adopted, lambda left: self._log("Freeing the memory tier", level="info", bytes=left))

    def _stop(self, number: int) -> None:
        self._stopping.set()
        self.send_signal(number)

    async def is_live(self) -> bool:
        self._reap_orphans()
        with suppress(OSError):
            async with asyncio.timeout(PROBE_TIMEOUT):
                reader, writer = await asyncio.open_connection("127.0.0.1", self._probe_port)
                with closing(writer):
                    writer.write(b"GET /livez HTTP/1.0\r\n\r\n")
                    if (await reader.read(4096)).split()[1:2] == [b"200"]:
                        self._record_answer()
                        return True
        return False

    async def _run(self) -> None:
        try:
            await until_first(self._execute(), self._report_hang())
        except OSError as error:
            self._log("Process cannot be started", error=error.strerror)
            self._exit_code = 127
        self._reap_orphans()

    async def _report_hang(self) -> None:
        await self._wait_hung(STARTUP_TIMEOUT)
        self._log("Process is hung; killing it", probe_port=self._probe_port)

    async def _execute(self) -> None:
        """Run the command, and set `_exit_code`."""
        # The command writes to the supervisor's own output, so EOF on a separate pipe signals its exit.
        pipe, inherited = socket.socketpair()
        pipe.setblocking(False)
        inherited.set_inheritable(True)
        with pipe:
            with inherited:
                process = await start_process(*self._command, close_fds=False)
            if self._stopping.is_set() and process.returncode is None:  # The signal came during the start.
                process.terminate()
            # A descendant may keep the pipe open after the command has exited.
            ended = until_first(asyncio.get_running_loop().sock_recv(pipe, 1), process.wait())
            try:
                await self._wait_exit(process, ended)
            finally:
                code = self.returncode
                if code is None:
                    self._log("Process ended while its I/O hangs", pid=process.pid)
                    code = 1
                self._exit_code = code if code >= 0 else 128 - code

    async def _back_off(self, seconds: float) -> None:
        if self._stopping.is_set():
            sys.exit(self._exit_code)
        self._log("Process exited; restarting it", exit_code=self._exit_code, delay_seconds=seconds)
        if await wait_for_event(self._stopping, seconds):
            sys.exit(0)

    def _reap_orphans(self) -> None:
        """Reap the orphans that a container's first process inherits. asyncio reaps the command itself."""
        with suppress(ChildProcessError):
            while exited := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                if self._process is not None and exited.si_pid == self._process.pid:
                    return
                os.waitpid(exited.si_pid, 0)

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
    asyncio.run(Supervisor(options.command, options.probe_port).run())


if __name__ == "__main__":
    main()
