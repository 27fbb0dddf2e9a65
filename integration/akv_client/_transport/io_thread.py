"""The I/O thread. It holds the GIL only to connect and to log, and otherwise drives the native transport."""

from __future__ import annotations

import errno
import logging
import math
import os
import random
import select
import socket
import threading
import time
from array import array
from contextlib import ExitStack

from akv_client._memory.arena import map_arena
from akv_client._memory.regions import Region, SharedFile
from akv_client._native import Transport
from akv_client._protocol import wire
from akv_client._protocol.handshake import (
    FEATURE_FENCE,
    FEATURE_IMMUTABLE_VALUES,
    FEATURE_MAX_AGE,
    FEATURE_PIDFD,
    FEATURE_REGIONS,
    FEATURE_RELEASE_SOCKET,
    NONCE_BYTES,
    Handshake,
    Limits,
)
from akv_client._transport.calls import ERROR_TYPES
from akv_client._version import VERSION_LINE
from akv_client.config import ClientConfig
from akv_client.discovery import moved_socket
from akv_client.errors import ClientError, GatewayUnavailableError, IncompatibleReleaseError, ProtocolError

logger = logging.getLogger("akv_client")

# These durations are in seconds.
_FIRST_BACKOFF = 0.05
_MAX_BACKOFF = 2.0
# An incompatible client cannot connect until the gateway is replaced, so it retries less often. The gateway
# raises an alarm about such a client for a minute after each attempt, so this interval keeps the alarm
# raised.
_MAX_INCOMPATIBLE_BACKOFF = 15.0
_JOIN_TIMEOUT = 10.0

_UNIX_SEND_BUFFER_BYTES = 4 << 20
_MAX_HELLO_FDS = 4

_jitter = random.SystemRandom()  # Does not advance the global generator, which the engine has seeded.


class IoThread:
    """Keeps a transport connected, from construction until `transport.stop()`.

    Any thread may call the public methods. The private ones run on the I/O thread.

    Attributes:
        transport: Accepts calls at any time, and fails them immediately while there is no session.
        first_attempt: Set once the first connection attempt has succeeded or failed.
        has_memory_tier: See `Client.has_memory_tier`.
        has_max_age: See `Client.has_max_age`.
        version: The latest session's version of the protocol.
    """

    def __init__(self, config: ClientConfig) -> None:
        self._config = config
        self._addresses = config.addresses
        self._location = " or ".join(map(str, self._addresses))
        self.transport = Transport(os.fsencode(self._location), config.timeout, config.unresponsive_timeout)
        self.first_attempt = threading.Event()
        self.has_memory_tier = False
        self.has_max_age = False
        self.version = 0
        self._regions: dict[Region, SharedFile] = {}
        self._socket: socket.socket | None = None
        self._borrowed = ExitStack()  # The socket and the arena, which must outlive their session.
        self._thread = threading.Thread(target=self._run, name="akv-client", daemon=True)
        self._thread.start()

    def add_region(self, region: Region, file: SharedFile) -> Region:
        """Register a region in this and all later sessions, and return the region.

        The region and its file are kept alive until the I/O thread exits.
        """
        self._regions[region] = file
        self.transport.add_region(file.fd, file.aligned_offset, file.padding, file.address, file.size)
        return region

    def report(self, error: ClientError) -> None:
        """Record a failure and close the session, if any. Does not block."""
        self.transport.report(ERROR_TYPES.index(type(error)), str(error).encode(errors="replace"))

    def join(self) -> None:
        """Wait up to 10 seconds for the thread to exit. Call `transport.stop()` first."""
        self._thread.join(_JOIN_TIMEOUT)

    def close_after_fork(self) -> None:
        """Drop the child's copy of the socket, which would keep the session open after the parent exits."""
        self.transport.close_after_fork()
        if self._socket:
            self._socket.close()

    def _run(self) -> None:
        logger.info("%s connects to %s", VERSION_LINE, self._location)
        backoff = _FIRST_BACKOFF
        try:
            while not self.transport.closed():
                self._try_to_connect()
                self._drive(0)
                self.first_attempt.set()
                connected_at = time.monotonic()
                while self.transport.has_session():
                    self._drive(math.inf)
                self._borrowed.close()
                if time.monotonic() - connected_at > _MAX_BACKOFF:
                    backoff = _FIRST_BACKOFF
                self._wait(time.monotonic() + backoff * _jitter.uniform(0.5, 1))
                backoff = min(2 * backoff, _MAX_INCOMPATIBLE_BACKOFF if self._is_refused() else _MAX_BACKOFF)
        finally:
            self.transport.shut_down()
            self._borrowed.close()
            self._regions.clear()
            self._drive(0)  # Logs the last messages.

    def _is_refused(self) -> bool:
        error = self.transport.last_error()
        return error is not None and ERROR_TYPES[error[0]] is IncompatibleReleaseError

    def _drive(self, timeout: float, fd: int = -1, events: int = 0) -> bool:
        ready = self.transport.run(timeout, fd, events)
        for level, message in self.transport.take_log():
            logger.log(level, "%s", message)
        return ready

    def _wait(self, deadline: float, fd: int = -1, events: int = 0) -> bool:
        """Drive the transport until `fd` is ready. Returns False at the deadline, or if the client closes."""
        while not self.transport.closed() and (remaining := deadline - time.monotonic()) > 0:
            if self._drive(remaining, fd, events):
                return True
        return False

    def _try_to_connect(self) -> None:
        fds: list[int] = []
        try:
            self._connect(fds)
        except ClientError as error:
            self.report(error)
        except OSError as error:
            denied = isinstance(error, PermissionError)
            hint = "; check client_socket_mode and client_socket_group" if denied else ""
            self.report(GatewayUnavailableError(f"cannot reach gateway at {self._location}: {error}{hint}"))
        except Exception as error:  # A bug or MemoryError must not stop the I/O thread.
            logger.exception("Unexpected error in the akv client; reconnecting")
            self.report(GatewayUnavailableError(f"internal client error: {error!r}"))
        for fd in fds:
            os.close(fd)

    def _connect(self, fds: list[int]) -> None:
        """Open a session. The caller closes the received descriptors that remain in `fds`."""
        deadline = time.monotonic() + self._config.connect_timeout
        connection = self._open_first_socket()
        handshake = Handshake(self._config, os.urandom(NONCE_BYTES))
        limits: Limits | None = None
        while limits is None:
            self._await_socket(connection, select.POLLOUT, deadline)
            connection.sendall(handshake.hello(), socket.MSG_NOSIGNAL)
            header = self._receive(connection, wire.HEADER.size, fds, deadline)
            magic, length, opcode, status, count, request_id, _, _ = wire.HEADER.unpack(header)
            if magic != wire.MAGIC or length > wire.MAX_HELLO_BYTES:
                raise ProtocolError(f"invalid frame header: magic {magic!r}, body of {length} bytes")
            body = memoryview(self._receive(connection, length, fds, deadline))
            limits = handshake.receive(wire.Reply(opcode, status, count, request_id, body))
        self.version = handshake.version
        self._attach(connection, limits, fds)

    def _open_first_socket(self) -> socket.socket:
        """Connect to the first address that has a gateway, and use only that address from then on.

        Otherwise the restart of a gateway could move some of an engine's processes to another cache.
        """
        for address in self._addresses[:-1]:
            try:
                return self._open_socket(address)
            except BlockingIOError:  # This gateway runs, but its backlog is full.
                raise
            except OSError:
                self._borrowed.close()
        return self._open_socket(self._addresses[-1])

    def _open_socket(self, address: str | tuple[str, int]) -> socket.socket:
        if isinstance(address, str):
            family = socket.AF_UNIX
            option = (socket.SOL_SOCKET, socket.SO_SNDBUF, _UNIX_SEND_BUFFER_BYTES)
        else:
            family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
            option = (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection = self._borrowed.enter_context(socket.socket(family))
        self._socket = connection
        connection.setsockopt(*option)
        connection.setblocking(False)
        code = connection.connect_ex(address)
        is_absent = code in (errno.ENOENT, errno.ECONNREFUSED)
        if is_absent and isinstance(address, str) and (moved := moved_socket(address)):
            code = connection.connect_ex(moved)
        if code not in (0, errno.EINPROGRESS):
            raise OSError(code, os.strerror(code))
        self._addresses = [address]
        return connection

    def _await_socket(self, connection: socket.socket, events: int, deadline: float) -> None:
        if not self._wait(deadline, connection.fileno(), events):
            raise TimeoutError("handshake timed out")

    def _receive(self, connection: socket.socket, size: int, fds: list[int], deadline: float) -> bytes:
        data = b""
        space = socket.CMSG_SPACE(array("i").itemsize * (_MAX_HELLO_FDS + 1))
        while len(data) < size:
            self._await_socket(connection, select.POLLIN, deadline)
            part, ancillary, flags, _ = connection.recvmsg(size - len(data), space, socket.MSG_CMSG_CLOEXEC)
            for level, kind, rights in ancillary:
                if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                    fds.extend(array("i", rights))
            if len(fds) > _MAX_HELLO_FDS:
                raise ProtocolError("HELLO reply carries too many descriptors")
            if flags & socket.MSG_CTRUNC:  # The kernel drops descriptors that exceed RLIMIT_NOFILE.
                raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
            if not part:
                raise ConnectionResetError("connection closed by the gateway")
            data += part
        return data

    def _attach(self, connection: socket.socket, limits: Limits, fds: list[int]) -> None:
        has_pidfd = bool(limits.features & FEATURE_PIDFD)
        has_release_socket = bool(limits.features & FEATURE_RELEASE_SOCKET)
        has_fence = bool(limits.features & FEATURE_FENCE)
        if len(fds) != bool(limits.arena_bytes) + has_pidfd + has_release_socket + has_fence:
            raise ProtocolError(
                f"HELLO reply grants features {limits.features:#x} but has {len(fds)} descriptors"
            )
        self.has_memory_tier = bool(limits.features & FEATURE_IMMUTABLE_VALUES)
        self.has_max_age = bool(limits.features & FEATURE_MAX_AGE)
        mapping = (
            self._borrowed.enter_context(map_arena(fds[0], limits.arena_bytes)) if limits.arena_bytes else b""
        )
        with memoryview(mapping)[: limits.arena_bytes] as arena:
            fence = fds.pop() if has_fence else -1
            release_socket = fds.pop() if has_release_socket else -1
            pidfd = fds.pop() if has_pidfd else -1
            self.transport.attach(
                connection.fileno(),
                pidfd,
                release_socket,
                fence,
                bool(limits.features & FEATURE_REGIONS),
                arena,
                self._config.arena_bytes if self._config.host is None else 0,
                (limits.max_batch, limits.credits, limits.max_frame, limits.max_value, limits.max_entries),
                self.version,
            )
