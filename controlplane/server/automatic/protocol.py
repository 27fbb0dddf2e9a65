"""The messages on the supervisor's socket, and the lock that counts the engines."""

from __future__ import annotations

import errno
import fcntl
import os
import socket
import subprocess
import sys
from enum import Enum
from functools import cache
from pathlib import Path

from controlplane.base.unix_sockets import peer_process
from controlplane.server.automatic import watcher

# The supervisor kills a server that has not stopped within this time, which covers the stop of the dataplane
# (`controlplane.gateway.stop`) and then that of the cards.
STOP_SECONDS = 120.0
WAITING_TEXT = "akv: waiting for the previous server to stop"
_LOCK_SECONDS = 60.0


class Message(Enum):
    """A message of one byte. Each connection carries one request, and at most one reply."""

    JOIN = b"j"
    """The request of `akv run`. It carries the engine's stderr, and the engine keeps the connection open."""
    READY = b"r"
    """The reply to `JOIN` when the server serves."""
    REPLACED = b"x"
    """The reply to `JOIN` if an explicit server took over before the automatic server was ready."""
    TAKE_OVER = b"t"
    """The request of an explicit `akv serve`."""
    LOCK = b"l"
    """The reply to `TAKE_OVER` when the automatic server has stopped. It carries the directory's lock."""


def send(connection: socket.socket, message: Message, descriptor: int | None = None) -> None:
    """Send a message, and with it a copy of `descriptor`."""
    if descriptor is None:
        connection.sendall(message.value)
    else:
        socket.send_fds(connection, [message.value], [descriptor])


def receive(connection: socket.socket) -> tuple[Message | None, int | None]:
    """Return the next message and its descriptor. The message is None if the other side has closed."""
    try:
        data, descriptors, _, _ = socket.recv_fds(connection, 1, 1)
        return Message(data), next(iter(descriptors), None)
    except (ConnectionError, ValueError):
        return None, None


def is_same_user(connection: socket.socket) -> bool:
    """Return True if this process's user is at the other end. Nobody else may get a terminal or the lock."""
    _, uid = peer_process(connection)
    return uid == os.geteuid()


@cache
def register_engine(lock_file: Path) -> None:
    """Count this process as an engine until the process exits or is killed. Further calls do nothing.

    Another process, `watcher.py`, holds the lock, because no lock of the engine's own lasts exactly as long
    as the engine. gVisor drops a POSIX lock at exec, a forked worker keeps the other kinds, and an engine
    that closes its inherited descriptors loses every kind.

    Raises:
        OSError: The file cannot be locked.
    """
    with open("/proc/self/stat", "rb") as stat:
        reply = subprocess.run(
            [sys.executable, "-I", "-S", watcher.__file__, lock_file, str(stat.fileno())],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            pass_fds=[stat.fileno()],
            cwd="/",
            start_new_session=True,  # The engine may survive Ctrl-C.
            timeout=_LOCK_SECONDS,
            check=False,
        )
    if number := int(reply.stdout or errno.ECHILD):
        raise OSError(number, os.strerror(number), str(lock_file))


def has_engines(lock_file: Path) -> bool:
    """Return True if another process has called `register_engine` and still runs."""
    descriptor = os.open(lock_file, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    try:
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):  # POSIX allows either error for a lock that is held.
        return True
    finally:
        os.close(descriptor)
    return False
