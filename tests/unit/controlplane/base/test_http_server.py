"""The HTTP server under malformed requests and floods, on real sockets."""

from __future__ import annotations

import asyncio
import select
import socket
import ssl
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest
import pytest_asyncio

from controlplane.base.addresses import HostPort
from controlplane.base.http import overload, server
from controlplane.base.http.messages import (
    MAX_BODY_BYTES,
    MAX_HEAD_BYTES,
    MAX_HEADERS,
    Request,
    Response,
    route,
)
from controlplane.base.http.server import MAX_HANDLERS, MAX_WAITING, Stage, serve_http
from controlplane.security.http_tls import HttpTls
from controlplane.security.pki import HOST_DNS_NAME, Role
from tests.support.pki import TestAuthority
from tests.support.waiting import eventually

GET = b"GET / HTTP/1.1\r\n"
LARGE = bytes(range(256)) * 4096


def client_hello() -> bytes:
    outgoing = ssl.MemoryBIO()
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), outgoing, False, HOST_DNS_NAME)
    with suppress(ssl.SSLWantReadError):
        client.do_handshake()
    return outgoing.read()


# The bytes that a peer sends before it stalls, whether the server uses TLS, and the resulting stage.
STALLS = [
    pytest.param(GET, False, Stage.REQUEST, id="headers"),
    pytest.param(GET + b"Content-Length: 9\r\n\r\n", False, Stage.REQUEST, id="body"),
    pytest.param(b"GET /large HTTP/1.1\r\n\r\n", False, Stage.RESPONSE, id="never-reads"),
    pytest.param(client_hello()[:20], True, Stage.REQUEST, id="client-hello"),
    pytest.param(client_hello(), True, Stage.HANDSHAKE, id="handshake"),
]


class Site:
    """A server and its clients. `/held` answers once `release` is set."""

    def __init__(self, stack: AsyncExitStack, directory: Path) -> None:
        self.secure = False
        self.held = 0
        self.release = asyncio.Event()
        self._stack = stack
        self._files = TestAuthority(directory).issue(Role.HOST, "s1")
        self._port = 0

    async def start(self) -> None:
        context = HttpTls(self._files, server=True).context()
        handler = route({("GET", path): self._respond for path in ("/", "/large", "/held")})
        serving = serve_http(
            HostPort("127.0.0.1", 0), handler, lambda: context if self.secure else None, urgent_paths=("/",)
        )
        self._port = await self._stack.enter_async_context(serving)

    async def _respond(self, request: Request) -> Response:
        if request.path == "/held":
            self.held += 1
            await self.release.wait()
        return Response(LARGE if request.path == "/large" else b"ok")

    def send(self, data: bytes, source: str = "127.0.0.1") -> socket.socket:
        connection = self._stack.enter_context(socket.socket())
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        connection.bind((source, 0))
        connection.connect(("127.0.0.1", self._port))
        connection.sendall(data)
        return connection

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
        if self.secure:
            await writer.start_tls(
                HttpTls(self._files, server=False).context(), server_hostname=HOST_DNS_NAME
            )
        self._stack.callback(writer.transport.abort)
        return reader, writer

    async def ask(self, request: bytes) -> bytes:
        reader, writer = await self.connect()
        writer.write(request)
        return await reader.read()


@pytest_asyncio.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(server, "PEER_SECONDS", 600.0)  # so that only a limit closes a connection
    async with AsyncExitStack() as stack:
        site = Site(stack, tmp_path)
        await site.start()
        yield site


def count_closed(connections: Iterable[socket.socket]) -> int:
    poller = select.poll()
    for connection in connections:
        poller.register(connection, select.POLLRDHUP)
    return len(poller.poll(0))


@pytest.mark.parametrize(
    ("status", "sent"),
    [
        (200, b"HEAD /?query HTTP/1.0\r\n"),
        (400, b"\xff\r\n"),
        (400, GET + b"no colon\r\n"),
        (400, GET + b"Content-Length: -1\r\n"),
        (400, GET + b"Content-Length: 0\r\nContent-Length: 1\r\n"),
        (404, b"GET /other HTTP/1.1\r\n"),
        (405, b"POST / HTTP/1.1\r\n"),
        (411, GET + b"Transfer-Encoding: chunked\r\n"),
        (413, GET + b"Content-Length: %d\r\n" % (MAX_BODY_BYTES + 1)),
        pytest.param(431, GET + b"a: b\r\n" * (MAX_HEADERS + 1), id="many-headers"),
        pytest.param(431, GET + (b"a: " + b"b" * (MAX_HEAD_BYTES // 4) + b"\r\n") * 4, id="large-head"),
    ],
)
async def test_status(site: Site, status: int, sent: bytes) -> None:
    assert (await site.ask(sent + b"\r\n")).startswith(b"HTTP/1.1 %d " % status)


async def test_stranger_gets_one_response_per_connection(site: Site) -> None:
    assert (await site.ask((GET + b"\r\n") * 50)).count(b"200 OK") == 1


@pytest.mark.parametrize("addresses", [1, 250])
@pytest.mark.parametrize(("sent", "secure", "stage"), STALLS)
async def test_flood_is_bounded_and_locks_nobody_out(
    site: Site, sent: bytes, secure: bool, stage: Stage, addresses: int
) -> None:
    """Threat model: a network attacker cannot exhaust an HTTP port, or lock others out by holding
    connections.
    """
    site.secure = secure
    flood = [
        site.send(sent, f"127.0.0.{1 + number % addresses}") for number in range(MAX_WAITING[stage] + 20)
    ]
    await eventually(lambda: count_closed(flood) == 20, "the surplus is closed")
    assert (await site.ask(b"GET /large HTTP/1.0\r\n\r\n")).endswith(LARGE)


async def test_silent_connections_are_bounded(site: Site) -> None:
    flood = [site.send(b"") for _ in range(MAX_WAITING[Stage.FIRST_BYTE] + 20)]
    await eventually(lambda: count_closed(flood) == 20, "the surplus is closed")
    assert (await site.ask(GET + b"\r\n")).endswith(b"ok")


@pytest.mark.parametrize(("sent", "secure", "stage"), STALLS)
async def test_stalled_connection_times_out(
    site: Site, monkeypatch: pytest.MonkeyPatch, sent: bytes, secure: bool, stage: Stage
) -> None:
    """Threat model: a network attacker cannot exhaust an HTTP port, or lock others out by holding
    connections.
    """
    monkeypatch.setattr(server, "PEER_SECONDS", 0.05)
    site.secure = secure
    stalled = site.send(sent)
    await eventually(lambda: count_closed([stalled]) == 1, f"it is closed in {stage}")


async def test_oversized_client_hello_is_refused(site: Site) -> None:
    site.secure = True
    connection = site.send(bytes.fromhex("16 0301 0004 01 01ffff"))
    await eventually(lambda: count_closed([connection]) == 1, "it is closed")


async def test_authenticated_connection_outlasts_a_flood_from_its_address(site: Site) -> None:
    """Threat model: a network attacker cannot displace the leader's connection to an exporter."""
    site.secure = True
    reader, writer = await site.connect()
    writer.write(GET + b"\r\n")
    await reader.readuntil(b"ok")
    flood = [site.send(b"\x16") for _ in range(MAX_WAITING[Stage.REQUEST] + 1)]
    flood += [site.send(client_hello()) for _ in range(MAX_WAITING[Stage.HANDSHAKE] + 1)]
    await eventually(lambda: count_closed(flood) == 2, "both stages are full")
    writer.write(GET + b"\r\n")
    await reader.readuntil(b"ok")


async def test_complete_requests_queue_for_a_slow_handler(site: Site) -> None:
    clients = [site.send(b"GET /held HTTP/1.0\r\n\r\n") for _ in range(8 * MAX_HANDLERS)]
    await eventually(lambda: site.held == MAX_HANDLERS, "all handlers are busy")
    site.release.set()
    await eventually(lambda: count_closed(clients) == len(clients), "all are answered")
    assert all(client.recv(1000).endswith(b"ok") for client in clients)


@pytest.mark.parametrize("secure", [False, True])
async def test_overload_sheds_all_but_urgent_requests(
    site: Site, monkeypatch: pytest.MonkeyPatch, secure: bool
) -> None:
    """Threat model: a network attacker cannot exhaust an HTTP port, or lock others out by holding
    connections.
    """
    monkeypatch.setattr(overload, "OVERLOAD_BACKLOG", 0)
    site.secure = secure
    flood = [site.send(sent) for sent in (GET, client_hello()[:20], b"GET /held HTTP/1.1\r\n\r\n")]
    await eventually(lambda: count_closed(flood) == len(flood), "they are shed")
    whole = site.send(client_hello() if secure else GET + b"\r\n")
    assert await asyncio.to_thread(whole.recv, 1)
