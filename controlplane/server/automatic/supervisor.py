"""The parent of an automatic server. Its arguments are `LOCK LISTENER FILE COMMAND`.

`LOCK` and `LISTENER` are inherited descriptors: the lock of the server's directory, and the supervisor's
listening socket. `FILE` is the engines' lock file, and `COMMAND` runs the server.
"""

from __future__ import annotations

import os
import select
import selectors
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from controlplane.base import child_guard
from controlplane.base.backoff import Deadline
from controlplane.gateway.server_paths import SPARE_PARENT
from controlplane.server.automatic.protocol import (
    STOP_SECONDS,
    WAITING_TEXT,
    Message,
    has_engines,
    is_same_user,
    receive,
    send,
)

_POLL_SECONDS = 0.1
# The lock of an engine that has exited is released within this time, and the server then stops.
_EXIT_SECONDS = 2.0


class Supervisor:
    """Runs the server while any engine runs, and copies the server's log to the stderr of every engine.

    The supervisor does not restart the server, which already restarts its own processes.

    Args:
        lock: The descriptor that holds the lock of the server's directory.
        listener: The socket on which requests arrive.
        engines_lock: The file of `register_engine`.
        command: The server's command. The server must report readiness to `$NOTIFY_SOCKET`.
    """

    def __init__(
        self, lock: int, listener: socket.socket, engines_lock: Path, command: Sequence[str]
    ) -> None:
        self._lock = lock
        self._listener = listener
        self._engines_lock = engines_lock
        self._stderr_of: dict[socket.socket, int] = {}
        # The stderr of the last engine that has exited, which gets the server's last lines.
        self._last_stderr: int | None = None
        self._last_exit = Deadline(0)
        self._waiting: set[socket.socket] = set()
        self._successor: socket.socket | None = None
        self._is_ready = False
        self._stop_deadline: Deadline | None = None
        self._unfinished_line = b""

        self._notifications = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._notifications.bind("")  # Linux chooses an unused abstract address.
        self._output, write_end = os.pipe()
        os.set_blocking(self._output, False)
        self._server = subprocess.Popen(
            [*child_guard.guard_prefix(), *command],
            stdout=write_end,
            stderr=write_end,
            env=os.environ | {"NOTIFY_SOCKET": "@" + self._notifications.getsockname()[1:].decode()},
        )
        # The write end stays open here, so that the read end is readable only when it has output.
        self._selector = selectors.DefaultSelector()
        for source in (self._listener, self._notifications, self._output):
            self._selector.register(source, selectors.EVENT_READ)

    def run(self) -> None:
        """Return when the server has exited."""
        while self._server.poll() is None and not (self._stop_deadline and self._stop_deadline.expired):
            for key, _ in self._selector.select(_POLL_SECONDS):
                self._read(key.fileobj)
            self._copy_output()
            # Check before replying, so that no engine is told to use a server that is about to stop.
            if not self._is_needed():
                self.stop()
            if self._stop_deadline is None and (self._stderr_of or self._last_exit.expired):
                self._close_last_stderr()
            if self._is_ready and self._stop_deadline is None:
                self._reply_to_waiting(Message.READY)
        self._server.kill()
        self._copy_output()
        self._finish()

    def stop(self) -> None:
        """Ask the server to stop, unless it has been asked already."""
        if self._stop_deadline is None:
            self._stop_deadline = Deadline(STOP_SECONDS)
            self._server.send_signal(signal.SIGCONT)  # A suspended process cannot handle SIGTERM.
            self._server.terminate()

    def _is_needed(self) -> bool:
        try:
            return self._successor is None and has_engines(self._engines_lock)
        except OSError:
            # The directory was removed, or its file server is failing. The connections still show engines.
            return bool(self._stderr_of)

    def _read(self, source: object) -> None:
        if source is self._listener:
            connection, _ = self._listener.accept()
            if is_same_user(connection):
                self._selector.register(connection, selectors.EVENT_READ)
            else:
                connection.close()
        elif source is self._notifications:
            self._is_ready |= self._notifications.recv(64) == b"READY=1"
        elif isinstance(source, socket.socket):
            self._read_request(source)

    def _read_request(self, connection: socket.socket) -> None:
        message, descriptor = receive(connection)
        if message is Message.JOIN and descriptor is not None:
            self._stderr_of[connection] = descriptor
            self._waiting.add(connection)
            if self._stop_deadline is not None:
                self._tell_engines(WAITING_TEXT.encode())
            return
        self._selector.unregister(connection)
        if message is Message.TAKE_OVER and self._successor is None:
            self._successor = connection
            return
        if connection in self._stderr_of:
            self._close_last_stderr()
            self._last_stderr = self._stderr_of.pop(connection)
            self._last_exit = Deadline(_EXIT_SECONDS)
        self._waiting.discard(connection)
        connection.close()

    def _close_last_stderr(self) -> None:
        """Close an exited engine's stderr. A pipe's reader would otherwise wait for the server's end."""
        if self._last_stderr is not None:
            os.close(self._last_stderr)
            self._last_stderr = None

    def _reply_to_waiting(self, message: Message) -> None:
        while self._waiting:
            with suppress(OSError):
                send(self._waiting.pop(), message)

    def _copy_output(self) -> None:
        with suppress(BlockingIOError):
            data = self._unfinished_line + os.read(self._output, 1 << 16)
            *lines, self._unfinished_line = data.split(b"\n")
            for line in lines:
                self._tell_engines(line)

    def _tell_engines(self, line: bytes) -> None:
        """Write a line once to each terminal, file or pipe. The line is dropped if a reader has stalled."""
        poller = select.poll()
        for descriptor in self._distinct_outputs():
            poller.register(descriptor, select.POLLOUT)
        for descriptor, _ in poller.poll(0):
            with suppress(OSError):
                os.write(descriptor, line[: select.PIPE_BUF - 1] + b"\n")

    def _distinct_outputs(self) -> list[int]:
        outputs = {}
        for descriptor in filter(None, (*self._stderr_of.values(), self._last_stderr)):
            with suppress(OSError):
                status = os.fstat(descriptor)
                outputs[status.st_dev, status.st_ino] = descriptor
        return list(outputs.values())

    def _finish(self) -> None:
        # Remove the socket while the lock is still held, because the next supervisor binds the same path.
        with suppress(OSError):
            path = Path(self._listener.getsockname())
            path.unlink()
            if path.parent.parent == SPARE_PARENT:
                path.parent.rmdir()  # This fails unless the spare directory is empty.
        self._listener.close()
        if self._successor is not None:
            self._tell_engines(b"akv: `akv serve` takes over the cache")
            with suppress(OSError):
                send(self._successor, Message.LOCK, self._lock)
            self._reply_to_waiting(Message.REPLACED)
        elif self._is_ready and self._stderr_of.keys() - self._waiting:
            self._tell_engines(
                b"akv: the cache has stopped, so nothing is cached; `akv serve` starts it again"
            )
        os.close(self._lock)


def main(arguments: Sequence[str]) -> None:
    lock, listener, engines_lock, *command = arguments
    # Leave the engine's process tree, because an engine may wait for or kill all child processes.
    if os.fork():
        return
    supervisor = Supervisor(int(lock), socket.socket(fileno=int(listener)), Path(engines_lock), command)
    os.dup2(1, 2)  # The first engine's stderr was only for a failure up to here, and stdout is /dev/null.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: supervisor.stop())
    supervisor.run()


if __name__ == "__main__":
    main(sys.argv[1:])
