"""Maintains the gRPC stream to the cluster leader, following redirects and reconnecting with backoff."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import grpc

from akv.v1 import agent_pb2, agent_pb2_grpc
from controlplane.base.addresses import AddressError, HostPort, is_loopback, parse_host_port
from controlplane.base.backoff import Backoff
from controlplane.base.channels import DIRECT_OPTIONS
from controlplane.base.logging import get_logger
from controlplane.base.tasks import until_first
from controlplane.security.credentials import CredentialFiles, CredentialsError
from controlplane.security.tls_channel import TLS_OPTIONS, channel_credentials

MAX_QUEUED = 512
ACK_SECONDS = 15.0
WRITE_SECONDS = 30.0
LEADER_METADATA = "akv-leader"
MAX_MESSAGE_BYTES = 8 << 20

# A suspended leader keeps its sockets open, so only keepalive pings detect that it has stopped responding.
CHANNEL_OPTIONS: tuple[tuple[str, int | str], ...] = (
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.ping_timeout_ms", 5_000),  # the default is one minute
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.enable_retries", 0),
    *DIRECT_OPTIONS,
)

SentCallback = Callable[[], Awaitable[None]]

FIRST_RETRY, LONGEST_RETRY = 0.5, 30.0

log = get_logger("link")


class HostSelector:
    """Chooses the next host to dial: the latest redirect's target, or else the configured hosts round-robin.

    With `only_loopback` (insecure mode), redirects to non-loopback addresses are ignored.
    """

    def __init__(self, hosts: Sequence[HostPort], *, only_loopback: bool = False) -> None:
        self._hosts = list(hosts)
        self._only_loopback = only_loopback
        self._index = 0
        self._leader: HostPort | None = None
        self._redirects = 0

    def next(self) -> HostPort:
        leader, self._leader = self._leader, None
        if leader is not None:
            return leader
        host = self._hosts[self._index % len(self._hosts)]
        self._index += 1
        return host

    def redirect(self, text: str) -> bool:
        """Record the leader's address, to which another cluster host has redirected this agent.

        Returns:
            True to dial the address without backoff. False if the address is unusable, or if there have been
            more consecutive redirects than hosts, which suggests a redirect loop.
        """
        try:
            leader = parse_host_port(text)
        except AddressError:
            return False
        if leader.port == 0 or (self._only_loopback and not is_loopback(leader.host)):
            return False
        self._leader = leader
        self._redirects += 1
        return self._redirects <= len(self._hosts)

    def reset_redirects(self) -> None:
        """Reset the count of consecutive redirects after a backoff.

        Hosts redirect to a dead leader until its lease expires, so a normal failover can reach the limit on
        redirects. Without a reset, the redirect to the new leader would also wait for a backoff.
        """
        self._redirects = 0

    def connected(self, host: HostPort) -> None:
        """Record a connection to `host`.

        A disconnect may mean that `host` is dead, so the next attempt dials the following host in the list.
        """
        self._redirects = 0
        if host in self._hosts:
            self._index = self._hosts.index(host) + 1


class SessionError(Exception):
    """The stream closed.

    `leader` is the redirect address, if any. `refused` means that the host rejected this agent's identity or
    registration.
    """

    def __init__(self, reason: str, leader: str = "", *, refused: bool = False) -> None:
        super().__init__(reason)
        self.leader = leader
        self.refused = refused


@dataclass(frozen=True, slots=True)
class Outgoing:
    message: agent_pb2.AgentMessage
    on_sent: SentCallback | None = None


class Session:
    """One stream with a bounded send queue. `sequence` numbers the messages across all streams."""

    def __init__(self, channel: grpc.aio.Channel, sequence: Iterator[int]) -> None:
        self._call: Any = agent_pb2_grpc.AgentServiceStub(channel).Connect()
        self._sequence = sequence
        self._queue: asyncio.Queue[Outgoing] = asyncio.Queue(MAX_QUEUED)
        self._full = asyncio.Event()

    async def open(
        self, register: agent_pb2.Register, handle: Callable[[agent_pb2.LeaderMessage], None]
    ) -> agent_pb2.Ack:
        """Register and return the leader's Ack.

        If another agent has taken over the node, the leader sends StopShard commands before it rejects the
        registration. These commands are passed to `handle`.

        Raises:
            SessionError: The host rejected or redirected the registration, or sent no Ack in time.
        """
        try:
            async with asyncio.timeout(ACK_SECONDS):
                await self._write(Outgoing(agent_pb2.AgentMessage(register=register)))
                while (message := await self._read()).HasField("stop_shard"):
                    handle(message)
        except TimeoutError:
            raise SessionError(f"no Ack within {ACK_SECONDS:g} s") from None
        if message.WhichOneof("message") != "ack":
            raise SessionError("the host's first message is not an Ack; check cluster_hostname")
        return message.ack

    def send(self, message: agent_pb2.AgentMessage, on_sent: SentCallback | None = None) -> None:
        """Queue a message without blocking. A full queue closes the stream."""
        try:
            self._queue.put_nowait(Outgoing(message, on_sent))
        except asyncio.QueueFull:
            self._full.set()

    async def run(self, handle: Callable[[agent_pb2.LeaderMessage], None]) -> None:
        """Send and receive until the stream closes, then raise SessionError."""
        await until_first(self._write_all(), self._read_all(handle), self._fail_when_full())

    def cancel(self) -> None:
        self._call.cancel()

    async def _read_all(self, handle: Callable[[agent_pb2.LeaderMessage], None]) -> None:
        while True:
            handle(await self._read())

    async def _write_all(self) -> None:
        while True:
            outgoing = await self._queue.get()
            try:
                async with asyncio.timeout(WRITE_SECONDS):
                    await self._write(outgoing)
            except TimeoutError:
                raise SessionError(f"the leader read no message for {WRITE_SECONDS:g} s") from None
            if outgoing.on_sent is not None:
                await outgoing.on_sent()

    async def _fail_when_full(self) -> None:
        await self._full.wait()
        raise SessionError(f"{MAX_QUEUED} messages are queued for the leader")

    async def _write(self, outgoing: Outgoing) -> None:
        outgoing.message.sequence = next(self._sequence)
        try:
            await self._call.write(outgoing.message)
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError) as error:
            raise await self._session_error(error) from None

    async def _read(self) -> agent_pb2.LeaderMessage:
        try:
            message = await self._call.read()
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError) as error:
            raise await self._session_error(error) from None
        if not isinstance(message, agent_pb2.LeaderMessage):
            raise await self._session_error(None)
        return message

    async def _session_error(self, error: Exception | None) -> SessionError:
        code = error.code() if isinstance(error, grpc.aio.AioRpcError) else await self._call.code()
        details = error.details() if isinstance(error, grpc.aio.AioRpcError) else await self._call.details()
        metadata = await self._call.trailing_metadata()
        leader = next((str(value) for key, value in metadata or () if key == LEADER_METADATA), "")
        refusals = {
            grpc.StatusCode.PERMISSION_DENIED,
            grpc.StatusCode.UNAUTHENTICATED,
            grpc.StatusCode.INVALID_ARGUMENT,
            grpc.StatusCode.ALREADY_EXISTS,
        }
        name = code.name if code is not None else "ended"
        return SessionError(f"{name}: {details}", leader, refused=code in refusals)


class StreamHandler(Protocol):
    """Callbacks from the leader connection to the agent."""

    def register(self) -> agent_pb2.Register:
        """Return the full inventory, which becomes the baseline for heartbeats."""

    def opened(self, ack: agent_pb2.Ack) -> None:
        """Handle the leader's acceptance of the registration."""

    def next_heartbeat(self) -> agent_pb2.AgentMessage:
        """Return the next heartbeat, or a Register if a heartbeat cannot express the change."""

    def handle(self, message: agent_pb2.LeaderMessage) -> None:
        """Handle a leader message without blocking."""

    def closed(self) -> None:
        """Handle the loss of the stream."""


class LeaderConnection:
    """The stream to the leader, which reconnects automatically.

    `heartbeat` is the default interval between heartbeats in seconds, which the leader may override. If
    `credentials` is None, the stream does not use TLS.
    """

    def __init__(
        self,
        hosts: HostSelector,
        credentials: CredentialFiles | None,
        handler: StreamHandler,
        heartbeat: float,
    ) -> None:
        self._hosts = hosts
        self._credentials = credentials
        self._handler = handler
        self._heartbeat = heartbeat
        self._backoff = Backoff(FIRST_RETRY, LONGEST_RETRY)
        self._sequence = itertools.count(1)
        self._session: Session | None = None
        self._last_errors: dict[HostPort, str] = {}

    def send(self, message: agent_pb2.AgentMessage, on_sent: SentCallback | None = None) -> bool:
        """Queue a message, or return False if disconnected. `on_sent` runs after the message is written."""
        if self._session is None:
            return False
        self._session.send(message, on_sent)
        return True

    async def run(self) -> None:
        """Stay connected until cancelled."""
        while True:
            host = self._hosts.next()
            redirected = False
            try:
                await self._run_stream(host)
            except SessionError as error:
                redirected = bool(error.leader) and self._hosts.redirect(error.leader)
                self._log_failure(host, str(error), refused=error.refused)
            except CredentialsError as error:
                self._log_failure(host, str(error), refused=True)
            if not redirected:
                await asyncio.sleep(self._backoff.next())
                self._hosts.reset_redirects()

    async def _run_stream(self, host: HostPort) -> None:
        """Serve one stream until it fails with SessionError or CredentialsError."""
        async with self._channel(host) as channel:
            session = Session(channel, self._sequence)
            try:
                ack = await session.open(self._handler.register(), self._handler.handle)
                self._last_errors.clear()
                log.info("Connected to the leader", host=str(host), leader=ack.leader)
                self._hosts.connected(host)
                self._backoff.reset()
                self._session = session
                self._handler.opened(ack)
                seconds = ack.heartbeat_seconds or self._heartbeat
                await until_first(self._send_heartbeats(session, seconds), session.run(self._handler.handle))
            finally:
                self._session = None
                session.cancel()
                self._handler.closed()

    async def _send_heartbeats(self, session: Session, heartbeat: float) -> None:
        """Send heartbeats at a fixed rate, without catching up after a delay."""
        loop = asyncio.get_running_loop()
        due = loop.time()
        while True:
            due = max(due + heartbeat, loop.time())
            await asyncio.sleep(due - loop.time())
            session.send(self._handler.next_heartbeat())

    def _channel(self, host: HostPort) -> grpc.aio.Channel:
        if self._credentials is None:
            return grpc.aio.insecure_channel(str(host), options=CHANNEL_OPTIONS)
        # Reload on each connection to pick up renewed certificates.
        credentials = channel_credentials(self._credentials.load())
        return grpc.aio.secure_channel(str(host), credentials, options=(*CHANNEL_OPTIONS, *TLS_OPTIONS))

    def _log_failure(self, host: HostPort, reason: str, *, refused: bool) -> None:
        """Log a connection failure, unless the host's previous failure had the same reason."""
        if self._last_errors.get(host) != reason:
            self._last_errors[host] = reason
            emit: Callable[..., None] = log.error if refused else log.warning
            emit("Cannot connect to the leader", host=str(host), reason=reason)
