"""Starts an automatic server, joins one, or takes its place."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from controlplane.base.backoff import Deadline
from controlplane.base.files import try_lock
from controlplane.base.programs import python_module
from controlplane.base.trusted_paths import make_trusted_directory, require_trusted
from controlplane.gateway.server_paths import ServerPaths, connection_error, is_serving
from controlplane.server.account import prepare_state, state_errors
from controlplane.server.automatic.protocol import (
    STOP_SECONDS,
    WAITING_TEXT,
    Message,
    is_same_user,
    receive,
    register_engine,
    send,
)
from controlplane.server.errors import ServerError
from controlplane.server.host_directory import adopt_idle_directory, refuse_other_host
from controlplane.server.spare import create_entry

_POLL_SECONDS = 0.1
# This deadline is for a server that hangs. A working server reports its own deadline of 600 s first.
_START_SECONDS = 900.0
# The times for which an engine waits for an explicit server that is starting, and then for that server's
# gateway. The engine can also connect later.
_EXPLICIT_START_SECONDS = 60.0
_GATEWAY_START_SECONDS = 15.0
# The directory's lock can be held briefly without a server: by `akv run` until the supervisor's socket
# exists, and by a command that checks whether a server is running.
_TRANSIENT_LOCK_SECONDS = 1.0


def ensure_server(paths: ServerPaths, command: Sequence[str], drives: Sequence[Path] = ()) -> bool:
    """Join the server that runs in `paths`, or start an automatic one, and wait until it serves.

    An automatic server then runs at least until this process, or the program that replaces it, has exited.

    Args:
        paths: The server's directories.
        command: The `akv serve --automatic` command for these directories.
        drives: The drives that `command` names.

    Returns:
        True if this call started the server.

    Raises:
        ServerError: The server cannot start. Its own error has been written to this process's stderr.
    """
    deadline = None
    is_waiting = False
    while not join_server(paths) and not is_serving(paths):
        if deadline is None:
            _prepare_directories(paths, drives)
            deadline = Deadline(_EXPLICIT_START_SECONDS)
        lock = _try_lock(paths)
        if lock is not None and _start(paths, lock, command):
            return True
        if not is_waiting and _is_marked_stopping(paths):
            print(WAITING_TEXT, file=sys.stderr, flush=True)
            is_waiting = True
            deadline = Deadline(STOP_SECONDS + _EXPLICIT_START_SECONDS)
        if deadline.expired:
            return False
        time.sleep(_POLL_SECONDS)
    # An explicit server's API socket accepts connections before the gateway's socket does.
    deadline = Deadline(_GATEWAY_START_SECONDS)
    while connection_error(paths.reachable_gateway_socket) and not deadline.expired:
        time.sleep(_POLL_SECONDS)
    return False


def join_server(paths: ServerPaths) -> bool:
    """If this user has an automatic server in `paths`, join it as `ensure_server` does, and return True."""
    connection = _connect(paths)
    if connection is None:
        return False
    with connection:
        _request_join(paths, connection)
        return _await_join(connection) is Message.READY


def is_automatic(paths: ServerPaths) -> bool:
    """Return True if this user has an automatic server in `paths`."""
    connection = _connect(paths)
    if connection is not None:
        connection.close()
    return connection is not None


def lock_directory(paths: ServerPaths) -> int | None:
    """Take the server's lock for an explicit server. An automatic server stops and passes on its lock.

    If the lock's holder has called `mark_stopping`, wait for it.

    Returns:
        The descriptor that holds the lock, or None if another explicit server has the lock.
    """
    deadline = Deadline(_TRANSIENT_LOCK_SECONDS)
    is_waiting = False
    while (lock := _try_lock(paths)) is None:
        if not is_waiting and _is_marked_stopping(paths):
            print(WAITING_TEXT, file=sys.stderr, flush=True)
            is_waiting = True
            deadline = Deadline(STOP_SECONDS)
        if connection := _connect(paths):
            print(WAITING_TEXT, file=sys.stderr, flush=True)
            with connection, suppress(OSError):
                connection.settimeout(2 * STOP_SECONDS)
                send(connection, Message.TAKE_OVER)
                _, lock = receive(connection)
        if lock is not None:
            os.set_inheritable(lock, False)
            return lock
        if deadline.expired:
            return _try_lock(paths)
        time.sleep(_POLL_SECONDS)
    return lock


def mark_stopping(lock: int) -> None:
    """Show that the holder of the server's lock is stopping. The mark is a hole, so a full disk has room."""
    with suppress(OSError):
        os.ftruncate(lock, 1)


def _is_marked_stopping(paths: ServerPaths) -> bool:
    with suppress(OSError):
        return paths.server_lock.stat().st_size > 0
    return False


@state_errors()
def _try_lock(paths: ServerPaths) -> int | None:
    lock = try_lock(require_trusted(paths.server_lock))
    if lock is not None and _is_marked_stopping(paths):
        with suppress(OSError):
            os.ftruncate(lock, 0)
    return lock


@contextmanager
def _directory_errors() -> Iterator[None]:
    """Like `state_errors`, whose advice to pass --dir is incomplete for `akv run`."""
    try:
        with state_errors():
            yield
    except ServerError as error:
        raise ServerError(f"{error}. `akv run` needs both options: --dir DIR --drive DRIVE") from error


@_directory_errors()
def _prepare_directories(paths: ServerPaths, drives: Sequence[Path]) -> None:
    engines_umask = os.umask(0o022)  # as in `akv serve`
    try:
        adopt_idle_directory(paths, drives)
        prepare_state(paths, None)
        refuse_other_host(paths.state)
        make_trusted_directory(paths.runtime)
    finally:
        os.umask(engines_umask)


def _start(paths: ServerPaths, lock: int, command: Sequence[str]) -> bool:
    """Start the supervisor, which inherits `lock`. Return False if an explicit server takes over."""
    print("akv: starting a cache server, which stops after the last engine", file=sys.stderr, flush=True)
    with socket.socket(socket.AF_UNIX) as connection:
        with _directory_errors(), open(lock, "rb"), socket.socket(socket.AF_UNIX) as listener:
            while os.path.lexists(paths.supervisor_socket):  # The spare directory may have one too.
                paths.supervisor_socket.unlink()
            create_entry(paths, paths.supervisor_socket, lambda path: listener.bind(str(path)))
            if not paths.engines_lock.exists():
                create_entry(paths, paths.engines_lock, lambda path: path.touch(0o600, exist_ok=False))
            listener.listen()
            # Join first, so that the supervisor finds an engine, and loses none of the server's output.
            connection.connect(str(paths.supervisor_socket))
            _request_join(paths, connection)
            _spawn_supervisor(paths, lock, listener.fileno(), command)
        reply = _await_join(connection)
    if reply is None:
        raise ServerError("the cache's server has exited during its start, so the engine was not started")
    return reply is Message.READY


def _spawn_supervisor(paths: ServerPaths, lock: int, listener: int, command: Sequence[str]) -> None:
    subprocess.run(
        python_module(
            "controlplane.server.automatic.supervisor", lock, listener, paths.engines_lock, *command
        ),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        pass_fds=(lock, listener),
        start_new_session=True,  # Ctrl-C is for this engine, and other engines may still need the server.
        timeout=_START_SECONDS,
        check=False,  # The caller sees a failure as a closed connection.
    )


def _connect(paths: ServerPaths) -> socket.socket | None:
    connection = socket.socket(socket.AF_UNIX)
    connection.settimeout(_START_SECONDS)
    with suppress(OSError):
        connection.connect(str(paths.supervisor_socket))
        if is_same_user(connection):
            return connection
    connection.close()
    return None


def _request_join(paths: ServerPaths, connection: socket.socket) -> None:
    try:
        with state_errors():
            register_engine(paths.engines_lock)
    except subprocess.TimeoutExpired:
        raise ServerError(f"locking {paths.engines_lock} has timed out; check its volume") from None
    with suppress(ConnectionError):  # The supervisor has just exited, which `_await_join` reports.
        send(connection, Message.JOIN, sys.stderr.fileno())


def _await_join(connection: socket.socket) -> Message | None:
    connection.settimeout(_START_SECONDS)
    try:
        reply, _ = receive(connection)
    except TimeoutError:
        raise ServerError(f"the cache did not start within {_START_SECONDS:.0f} s") from None
    if reply is Message.READY:
        # The engine inherits the connection. Its end tells the supervisor to release the engine's stderr.
        os.set_inheritable(connection.detach(), True)
    return reply
