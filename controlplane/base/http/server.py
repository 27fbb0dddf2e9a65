"""An HTTP server that keeps answering during a flood, in bounded memory.

Refusing new connections at a limit would also refuse health probes, which may come from the same address as
the flood. The server therefore accepts every connection, and counts a connection against a limit only when it
has to wait for the peer. A probe's request arrives in one piece, so the server answers without waiting. Each
`Stage` has its own limit, so that connections in an early stage, which are cheap to open, cannot evict
connections in a later stage.

`aiohttp.web` cannot replace this server. It has no limit on connections and no deadline for a request, so
most of this package would remain, and importing it would add about 17 MiB to the dataplane.
"""

from __future__ import annotations

import asyncio
import select
import socket
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from http import HTTPStatus

from controlplane.base.addresses import HostPort
from controlplane.base.http import overload
from controlplane.base.http.messages import (
    END_OF_HEAD,
    MAX_HEAD_BYTES,
    Handler,
    RejectedRequestError,
    Request,
    Response,
    parse_head,
)
from controlplane.base.http.stream import Stream, looks_like_client_hello, reset_on_close, wait_ready
from controlplane.base.logging import LogRateLimiter, get_logger, repeat_field
from controlplane.base.reserved_port import is_reserved
from controlplane.base.tasks import cancel_and_wait


class Stage(Enum):
    """The step of the protocol at which a connection waits for its peer."""

    FIRST_BYTE = auto()
    HANDSHAKE = auto()
    REQUEST = auto()
    RESPONSE = auto()
    AUTHENTICATED_REQUEST = auto()


# Maximum number of waiting connections per stage. The sum is well below the usual limit of 1,024 descriptors.
MAX_WAITING = {
    Stage.FIRST_BYTE: 256,
    Stage.HANDSHAKE: 128,
    Stage.REQUEST: 128,
    Stage.RESPONSE: 64,
    Stage.AUTHENTICATED_REQUEST: 32,
}
MAX_HANDLERS = 32
# This timeout applies separately to three steps: receiving the first byte and completing the TLS handshake,
# reading the request, and sending the response.
PEER_SECONDS = 10.0
KEEP_ALIVE_SECONDS = 75.0
HANDLER_SECONDS = 60.0

# Maximum input per request, including the TLS handshake and framing.
_MAX_INPUT_BYTES = 48 << 10
# Connections to accept per iteration of the event loop: normally, and during an overload.
_STARTS_PER_TURN = 16
_ACCEPTS_PER_TURN = 128
# A TLS handshake blocks the event loop for about a millisecond. More handshakes per iteration would delay
# requests on open connections, which each need several iterations.
_HANDSHAKES_PER_TURN = 2
_ACCEPT_RETRY_SECONDS = 0.1
# The value is from linux/tcp.h. Python builds for old glibc, such as conda's, do not define the constant.
_TCP_NOTSENT_LOWAT = 25
# Options of the listening socket, which accepted sockets inherit.
_SOCKET_OPTIONS = (
    # Socket buffers count against a container's memory limit.
    (socket.SOL_SOCKET, socket.SO_RCVBUF, 16 << 10),
    (socket.SOL_SOCKET, socket.SO_SNDBUF, 64 << 10),
    # Report a socket as writable only after all data is sent, so that a closed socket leaves no unsent
    # response in kernel memory.
    (socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, 1),
    (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
    # The kernel delays accept() for up to this many seconds until data arrives, so a health probe's request
    # is readable as soon as its connection is accepted.
    (socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 3),
)

log = get_logger("http")


@asynccontextmanager
async def serve_http(
    address: HostPort,
    handler: Handler,
    tls: Callable[[], ssl.SSLContext | None] = lambda: None,
    *,
    urgent_paths: tuple[str, ...] = (),
) -> AsyncIterator[int]:
    """Serve on the running event loop, and yield the port. Leaving the block closes all connections.

    Args:
        address: The listen address. Port 0 picks a free port.
        handler: Answers a complete request. At most `MAX_HANDLERS` calls run at once, and further requests
            wait.
        tls: Returns the context for a new connection, or None for plain HTTP.
        urgent_paths: The only paths that plain HTTP still serves in an overload. Their responses must be
            short, and the same for every GET.

    Raises:
        OSError: The address cannot be bound.
    """
    with listen(address) as listener:
        listener.setblocking(False)
        for option in _SOCKET_OPTIONS:
            listener.setsockopt(*option)
        server = _Server(handler, tls, urgent_paths)
        accepting = asyncio.create_task(server.accept(listener), name="http")
        try:
            yield listener.getsockname()[1]
        finally:
            await cancel_and_wait(accepting, *server.tasks)


def listen(address: HostPort) -> socket.socket:
    """Open a listening socket. The host `::` covers IPv4 too, even on a kernel without IPv6.

    Raises:
        OSError: The address cannot be bound.
    """
    host = address.host
    if host == "::" and not socket.has_dualstack_ipv6():
        host = "0.0.0.0"  # noqa: S104
    family, _, _, _, resolved = socket.getaddrinfo(host, address.port, type=socket.SOCK_STREAM)[0]
    dual_stack = host == "::"
    return socket.create_server(
        resolved,
        family=family,
        backlog=overload.BACKLOG,
        reuse_port=is_reserved(address),
        dualstack_ipv6=dual_stack,
    )


def _accept(listener: socket.socket, limit: int) -> Iterator[tuple[socket.socket, str]]:
    """Yield up to `limit` queued connections with their peers' addresses."""
    with suppress(BlockingIOError, ConnectionError):
        for _ in range(limit):
            connection, address = listener.accept()
            yield connection, address[0]


@dataclass
class _Server:
    handler: Handler
    tls: Callable[[], ssl.SSLContext | None]
    urgent_paths: tuple[str, ...]
    tasks: set[asyncio.Task[None]] = field(default_factory=set)
    handler_slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(MAX_HANDLERS))
    # For each stage, maps the task of a waiting connection to the peer's address, oldest connection first.
    waiting: dict[Stage, dict[asyncio.Task[None], str]] = field(
        default_factory=lambda: {stage: {} for stage in Stage}
    )
    log_limiter: LogRateLimiter = field(default_factory=LogRateLimiter)

    async def accept(self, listener: socket.socket) -> None:
        while True:
            await wait_ready(listener, select.POLLIN)
            try:
                # A connection with a complete request is never evicted. To bound the number of such
                # connections, leave new connections in the kernel's queue while all handler slots are in use.
                async with self.handler_slots:
                    if not overload.is_overloaded(listener):
                        limit = _STARTS_PER_TURN if self.tls() is None else _HANDSHAKES_PER_TURN
                        for connection, peer in _accept(listener, limit):
                            self._start(connection, peer)
                    elif self.tls() is None:
                        await self._answer_urgent(listener)
                    else:
                        self._start_one_handshake_per_peer(listener)
            except OSError:  # out of descriptors or memory
                await asyncio.sleep(_ACCEPT_RETRY_SECONDS)

    def _start(self, connection: socket.socket, peer: str) -> None:
        self._track(_Connection(self, connection, peer).task)

    def _track(self, task: asyncio.Task[None]) -> None:
        self.tasks.add(task)
        task.add_done_callback(self._forget)

    def _forget(self, task: asyncio.Task[None]) -> None:
        self.tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None and (suppressed := self.log_limiter.admit("failed")) is not None:
            log.error("HTTP handler failed", exc_info=error, **repeat_field(suppressed))

    async def _answer_urgent(self, listener: socket.socket) -> None:
        """Accept a batch of connections, answer only the requests for urgent paths, and close the batch.

        The handler runs once per path, and all requests for that path get the same response.
        """
        by_path: dict[str, list[socket.socket]] = {}

        async def answer() -> None:
            async with asyncio.timeout(HANDLER_SECONDS):
                for path, connections in by_path.items():
                    request = Request("", "GET", path, headers={}, keep_alive=False, content_length=0)
                    overload.answer_all(connections, await self.handler(request))

        with ExitStack() as batch:
            for connection, _ in _accept(listener, _ACCEPTS_PER_TURN):
                batch.enter_context(connection)
                path = overload.requested_path(overload.first_bytes(connection))
                if path is not None and path in self.urgent_paths:
                    by_path.setdefault(path, []).append(connection)
            # Use a separate task, so that an exception in the handler cannot stop the accept loop.
            answering = asyncio.create_task(answer())
            self._track(answering)
            await asyncio.wait({answering})

    def _start_one_handshake_per_peer(self, listener: socket.socket) -> None:
        started: set[str] = set()
        for connection, peer in _accept(listener, _ACCEPTS_PER_TURN):
            if peer in started or not looks_like_client_hello(
                overload.first_bytes(connection, socket.MSG_PEEK)
            ):
                connection.close()
                continue
            self._start(connection, peer)
            started.add(peer)
            if len(started) == _HANDSHAKES_PER_TURN:
                return

    def add_waiting(self, stage: Stage, task: asyncio.Task[None], peer: str) -> None:
        """Record that a connection is waiting for its peer.

        If the stage then exceeds its limit, evict the oldest connection of the peer address that has the most
        connections in the stage.
        """
        waiting = self.waiting[stage]
        waiting[task] = peer
        if len(waiting) > MAX_WAITING[stage]:
            [(busiest, _)] = Counter(waiting.values()).most_common(1)
            oldest = next(other for other, address in waiting.items() if address == busiest)
            del waiting[oldest]
            oldest.cancel()


class _Connection:
    """Serves one socket in `task`, and closes the socket when the task finishes."""

    def __init__(self, server: _Server, connection: socket.socket, peer: str) -> None:
        connection.setblocking(False)
        self._server = server
        self._socket = connection
        self._peer = peer
        self._stage = Stage.FIRST_BYTE
        self.task = asyncio.create_task(self._run())
        self.task.add_done_callback(self._close)

    async def _run(self) -> None:
        stream = Stream(self._socket, _MAX_INPUT_BYTES, self._on_wait)
        try:
            await self._open(stream)
            while await self._exchange(stream):
                stream.allowance = _MAX_INPUT_BYTES
                await asyncio.sleep(0)  # Yield, so that pipelined requests cannot starve the event loop.
        except (OSError, asyncio.CancelledError):
            # Do not re-raise. The task would store the traceback, and that reference cycle would keep the
            # stream's buffers alive.
            reset_on_close(self._socket)

    async def _open(self, stream: Stream) -> None:
        async with asyncio.timeout(PEER_SECONDS):
            await stream.fill()
            if context := self._server.tls():
                self._enter(Stage.REQUEST)
                await stream.read_client_hello()
                self._enter(Stage.HANDSHAKE)
                await stream.start_tls(context)

    async def _exchange(self, stream: Stream) -> bool:
        """Answer one request. Returns True if the connection stays open for another request."""
        try:
            request = await self._read_request(stream)
        except RejectedRequestError as error:
            response = Response.error(error.status)
            async with asyncio.timeout(PEER_SECONDS):
                await stream.write(response.head(keep_alive=False) + response.body)
                await stream.discard_input()
            return False
        self._enter(Stage.RESPONSE)
        async with asyncio.timeout(HANDLER_SECONDS), self._server.handler_slots:
            response = await self._server.handler(request)
        # Only authenticated peers get keep-alive. The cluster's leader reuses its connection to an exporter,
        # so that its scrapes do not queue behind a flood of new connections.
        keep_alive = request.keep_alive and stream.authenticated
        async with asyncio.timeout(PEER_SECONDS):
            await stream.write(response.head(keep_alive=keep_alive))
            if request.method != "HEAD":
                await stream.write(response.body)
        return keep_alive

    async def _read_request(self, stream: Stream) -> Request:
        self._enter(Stage.AUTHENTICATED_REQUEST if stream.authenticated else Stage.REQUEST)
        async with asyncio.timeout(KEEP_ALIVE_SECONDS if stream.authenticated else PEER_SECONDS):
            head = await stream.read_until(END_OF_HEAD, MAX_HEAD_BYTES)
            if head is None:
                raise RejectedRequestError(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE)
            request = parse_head(head, self._peer)
            body = await stream.read(request.content_length)
            return replace(request, body=body, destination=self._socket.getsockname()[0])

    def _enter(self, stage: Stage) -> None:
        self._server.waiting[self._stage].pop(self.task, None)
        self._stage = stage

    def _on_wait(self) -> None:
        self._server.add_waiting(self._stage, self.task, self._peer)

    def _close(self, task: asyncio.Task[None]) -> None:
        self._server.waiting[self._stage].pop(task, None)
        self._socket.close()
