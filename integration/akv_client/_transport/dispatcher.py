"""The I/O thread: connects, reconnects, and runs the operations that other threads post."""

from __future__ import annotations

import copy
import math
import os
import random
import select
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from akv_client import _speedups
from akv_client._memory.quarantine import Quarantine
from akv_client._memory.regions import Region, SharedFile
from akv_client._protocol.handshake import NONCE_BYTES, Handshake, Limits
from akv_client._transport.connection import Connection
from akv_client._transport.diagnostics import Diagnostics, logger
from akv_client._transport.mailbox import Mailbox
from akv_client._transport.operations import ClearNamespace, Operation
from akv_client._transport.session import Session
from akv_client._transport.transfers import Get
from akv_client.config import ClientConfig
from akv_client.errors import ClientError, GatewayUnavailableError, ProtocolError, RequestRefusedError

_T = TypeVar("_T")

MAX_OPERATIONS = 4096

# All in seconds.
_FIRST_BACKOFF = 0.05
_MAX_BACKOFF = 2.0
_OVERDUE_GRACE = 0.5  # A reply this late means a hung gateway rather than a scheduling delay.
_DRAIN_TIMEOUT = 1.0
_JOIN_TIMEOUT = 10.0
_LIVENESS_INTERVAL = 1.0
_MAX_SLEEP = 3600.0

_jitter = random.SystemRandom()  # Leaves the engine's seeded global generator alone.


class Dispatcher:
    """Owns the I/O thread. Public methods are thread-safe; private ones run on that thread."""

    def __init__(self, config: ClientConfig) -> None:
        self.diagnostics = Diagnostics()
        self.quarantine = Quarantine()
        self.first_attempt = threading.Event()
        self.closed = False
        self._config = config
        self._address = config.address
        self._commands: Mailbox[Callable[[], None]] = Mailbox()
        self._backlog: deque[Callable[[], None]] = deque()  # Keeps the other commands if one raises.
        self._regions: dict[Region, SharedFile] = {}
        self._connection: Connection | None = None
        self._session: Session | None = None
        self._lost_sessions: dict[int, Session] = {}  # By pidfd, while they hold region memory.
        self._connect_timer = 0.0  # Start of the next attempt, or deadline of the current one.
        self._connected_at = 0.0
        self._last_clear: ClearNamespace | None = None
        self._backoff = _FIRST_BACKOFF
        self._logged_failure: str | None = None
        self._drain_deadline = math.inf
        if not _speedups.NATIVE:
            self.diagnostics.count_and_log_once(
                "pure_python",
                1,
                "C extension not built; reinstall akv-client with a C compiler to save CPU time",
            )
        self._thread = threading.Thread(target=self._run, name="akv-client", daemon=True)
        self._thread.start()

    @property
    def connected(self) -> bool:
        session = self._session
        return (
            session is not None
            and not self.closed
            and time.monotonic() < session.overdue_since + _OVERDUE_GRACE
        )

    def submit(self, operation: Operation[Any]) -> None:
        if not self._post(partial(self._start, operation)):
            operation.finish(_closed_error())

    def cancel(self, operation: Operation[Any]) -> None:
        self._post(partial(self._cancel, operation))

    def abandon(self, operation: Operation[Any]) -> None:
        """Cancel an operation whose caller gets an exception, and wait for any copy in progress."""
        self.cancel(operation)
        self._post(partial(self._discard_hits, operation))
        self.wait(operation)

    def wait(self, operation: Operation[Any]) -> None:
        """Block until the operation is done. The I/O thread enforces its deadline."""
        while not operation.done:
            if operation.latch.acquire(True, _LIVENESS_INTERVAL):
                operation.latch.release()
            elif not self._thread.is_alive():  # The process forked during the call.
                operation.finish(_closed_error())

    def result(self, operation: Operation[_T]) -> _T:
        self.wait(operation)
        if operation.error is not None and self._config.strict:
            self.abandon(operation)
            raise copy.copy(operation.error)
        return operation.result

    def add_region(self, region: Region, file: SharedFile) -> Region:
        with self._commands.lock:
            self._regions[region] = file
            self._post(self._sync_regions)
        return region

    def stop(self) -> None:
        with self._commands.lock:
            self._post(self._begin_drain)
            self.closed = True

    def join(self) -> None:
        self._thread.join(_JOIN_TIMEOUT)

    def close_after_fork(self) -> None:
        """Drop the child's copy of the socket, which would keep the session open after the parent exits."""
        self.closed = True
        self._commands.close_after_fork()
        if self._connection:
            self._connection.socket.close()

    def _post(self, command: Callable[[], None]) -> bool:
        """Queue a command from any thread. Returns False if the client is closed."""
        with self._commands.lock:
            if self.closed:
                return False
            self._commands.put(command)
            return True

    def _run(self) -> None:
        while not (self.closed and self._drained()):
            try:
                self._poll(self._advance())
            except ClientError as error:
                self._disconnect(copy.copy(error))
            except OSError as error:
                hint = (
                    "; check client_socket_mode and client_socket_group"
                    if isinstance(error, PermissionError)
                    else ""
                )
                self._disconnect(
                    GatewayUnavailableError(f"cannot reach gateway at {self._address}: {error}{hint}")
                )
            except Exception as error:  # noqa: BLE001 - a bug or MemoryError must not stop the thread
                logger.exception("Unexpected error in the akv client; reconnecting")
                self._disconnect(GatewayUnavailableError(f"internal client error: {error!r}"))
        self._disconnect(_closed_error())
        self._commands.close()
        self._regions.clear()
        while self._lost_sessions:
            os.close(self._lost_sessions.popitem()[0])

    def _advance(self) -> float:
        """Run commands and timers, and send frames. Returns the time at which to run again."""
        while self._backlog:
            self._backlog.popleft()()
        now, session = time.monotonic(), self._session
        if session is None:
            return now if self.closed else self._advance_connect(now)
        if now >= session.next_deadline:
            session.expire(now)
        if session.send() or (self.closed and self._drained()):
            return now
        wake_at = session.overdue_since + _OVERDUE_GRACE
        if now >= wake_at:
            wake_at = self._handle_unresponsive(session, now)
        return min(wake_at, session.next_deadline, self._drain_deadline)

    def _advance_connect(self, now: float) -> float:
        if now >= self._connect_timer:
            if self._connection:
                raise TimeoutError("handshake timed out")
            self._connect_timer = now + self._config.connect_timeout
            self._handshake = Handshake(self._config, os.urandom(NONCE_BYTES))
            self._connection = Connection(self._address)
            self._connection.queue(self._handshake.hello())
        if self._connection:
            self._connection.flush()
        return self._connect_timer

    def _handle_unresponsive(self, session: Session, now: float) -> float:
        error = GatewayUnavailableError(f"gateway at {self._address} is not responding")
        self._record_failure(error)
        for operation in [operation for operation in session.operations if not operation.request_ids]:
            self.diagnostics.counters["unavailable"] += 1
            session.finish(operation, error)
        if session.direct_frames():
            return math.inf  # If the gateway resumes, only this connection can release those buffers.
        reconnect_at = session.overdue_since + self._config.unresponsive_timeout
        if now >= reconnect_at:
            raise error
        return reconnect_at

    def _poll(self, wake_at: float) -> None:
        poller, connection = select.poll(), self._connection
        poller.register(self._commands.fd, select.POLLIN)
        for pidfd in self._lost_sessions:
            poller.register(pidfd, select.POLLIN)
        if connection:
            poller.register(connection.socket, select.POLLIN | (select.POLLOUT if connection.outbox else 0))
        for fd, events in poller.poll(1000 * min(max(wake_at - time.monotonic(), 0), _MAX_SLEEP)):
            if fd == self._commands.fd:
                self._backlog.extend(self._commands.drain())
            elif lost := self._lost_sessions.pop(fd, None):
                os.close(fd)
                for frame in lost.direct_frames():
                    lost.release(frame)
            elif connection and events != select.POLLOUT:
                self._receive(connection)

    def _receive(self, connection: Connection) -> None:
        if self._session:
            self._session.overdue_since = math.inf
        for reply in connection.receive():
            if self._session:
                self._session.receive(reply)
            elif limits := self._handshake.receive(reply):
                self._open_session(connection, limits)
            else:
                connection.queue(self._handshake.hello())
        if self._logged_failure and self._session:
            self._logged_failure = None
            logger.info("Gateway at %s is available again", self._address)

    def _open_session(self, connection: Connection, limits: Limits) -> None:
        session = Session(connection, limits, self.quarantine, self.diagnostics)
        self.diagnostics.counters["sessions"] += 1
        if self._config.host is None and limits.arena_bytes < self._config.arena_bytes:
            self.diagnostics.count_and_log_once(
                "arenas_reduced",
                1,
                "Gateway granted an arena of only %d bytes; raise its shared_memory_size",
                limits.arena_bytes,
            )
        self._session, self._connected_at = session, time.monotonic()
        if self._last_clear and not self._last_clear.confirmed:
            self._start(ClearNamespace(self._config.timeout))
        self._sync_regions()
        self.first_attempt.set()

    def _disconnect(self, error: ClientError) -> None:
        now = time.monotonic()
        if not self.closed:
            self._record_failure(error)
            self.diagnostics.counters["protocol_errors"] += isinstance(error, ProtocolError)
            self.diagnostics.counters["sessions_lost"] += self._session is not None
        session, self._session = self._session, None
        if session:
            session.close(error)
            if session.pidfd is not None and session.direct_frames():
                self._lost_sessions[session.pidfd] = session
            elif session.pidfd is not None:
                os.close(session.pidfd)
            if now - self._connected_at > _MAX_BACKOFF:
                self._backoff = _FIRST_BACKOFF
        if self._connection:
            self._connection.close()
            self._connection = None
        self._connect_timer = now + self._backoff * _jitter.uniform(0.5, 1)
        self._backoff = min(2 * self._backoff, _MAX_BACKOFF)
        self.first_attempt.set()

    def _record_failure(self, error: ClientError) -> None:
        self.diagnostics.record_error(error)
        if str(error) != self._logged_failure:
            self._logged_failure = str(error)
            logger.warning("akv cache unavailable: %s", self._logged_failure)

    def _start(self, operation: Operation[Any]) -> None:
        if isinstance(operation, ClearNamespace):
            self._last_clear = operation
            if self._session:
                self._session.clear_namespace(operation)
            else:
                operation.finish(GatewayUnavailableError("not connected; the clear runs on reconnection"))
        elif not operation.count:
            operation.finish()
        elif self._session is None or not self.connected:
            self.diagnostics.counters["unavailable"] += 1
            reason = str(self.diagnostics.last_error or "not connected yet")
            operation.finish(_closed_error() if self.closed else GatewayUnavailableError(reason))
        elif len(self._session.operations) >= MAX_OPERATIONS:
            error = RequestRefusedError(f"{MAX_OPERATIONS} requests are pending; wait for some to complete")
            self.diagnostics.record_error(error)
            self.diagnostics.count_and_log_once("refused", 1, "Request not sent: %s", str(error))
            operation.finish(error)
        else:
            self._session.start(operation)

    def _cancel(self, operation: Operation[Any]) -> None:
        if self._session and operation in self._session.operations:
            self.diagnostics.counters["cancelled"] += 1
            self._session.finish(operation)
        else:
            operation.finish()  # The caller may have been interrupted before it could submit.

    def _discard_hits(self, operation: Operation[Any]) -> None:
        if self._session and isinstance(operation, Get):
            self._session.context.hits_discarded += operation.discard_hits()

    def _sync_regions(self) -> None:
        if self._session:
            self._session.set_regions(list(self._regions.copy().values()))

    def _begin_drain(self) -> None:
        self.closed = True
        self._drain_deadline = time.monotonic() + _DRAIN_TIMEOUT
        if self._session:
            for operation in list(self._session.operations):
                self._session.finish(operation, _closed_error())

    def _drained(self) -> bool:
        """Return True once a stopping client has no buffers to take back and no counts to report."""
        if self._drain_deadline == math.inf:
            return False
        if self._session is None or time.monotonic() >= self._drain_deadline:
            return True
        context = self._session.context
        return not (context.in_flight or context.hits_discarded or self._session.direct_frames())


def _closed_error() -> ClientError:
    return GatewayUnavailableError("the client is closed or was inherited through fork; create a new one")
