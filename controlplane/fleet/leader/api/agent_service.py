"""gRPC handler for AgentService: authenticates an agent and serves its stream."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any

import grpc

from akv.v1 import agent_pb2 as pb
from akv.v1 import agent_pb2_grpc
from controlplane.base.backoff import Clock
from controlplane.base.logging import get_logger
from controlplane.base.request_errors import InvalidRequest, RequestError
from controlplane.base.version import package_version
from controlplane.fleet.leader.agents.connections import Connection, DisconnectReason
from controlplane.fleet.leader.agents.limits import NAME_BYTES
from controlplane.fleet.leader.agents.peer_connection import close_connection
from controlplane.fleet.leader.inventory.facts import first_register
from controlplane.fleet.leader.inventory.nodes import Admission
from controlplane.fleet.leader.term import LeaderTerm
from controlplane.model.alarms import RejectedIdentities
from controlplane.security.pki import Identity, Role
from controlplane.security.tls import NoPeerError, peer_identity

# Trailing metadata that carries the leader's address.
LEADER_METADATA = "akv-leader"
REGISTER_SECONDS = 15.0
# Timeout for an agent to read the final status of its stream.
CLOSE_SECONDS = 5.0
# Maximum number of stop commands to send to an agent whose registration is rejected. An agent runs only 64
# commands at once. Any remaining shards are stopped when the agent tries to register again.
MAX_REJECTED_STOPS = 64

log = get_logger("fleet-streams")


class StreamRejected(Exception):
    """Rejects a stream during registration. The leader first sends a stop for each shard in `unclaimed`."""

    def __init__(
        self, code: grpc.StatusCode, details: str, unclaimed: Sequence[pb.RunningShard] = ()
    ) -> None:
        super().__init__(details)
        self.code = code
        self.unclaimed = unclaimed


class AgentServicer(agent_pb2_grpc.AgentServiceServicer):
    """Accepts agent streams if this host is the leader, and otherwise redirects them to the leader.

    Args:
        host: Name of this host.
        term: Returns the leader's state, or None if this host is not the leader.
        leader_api: Returns the leader's ADDR:PORT, if known.
        require_identity: Reject agents without a certificate. False only in insecure mode.
    """

    def __init__(
        self,
        host: str,
        term: Callable[[], LeaderTerm | None],
        leader_api: Callable[[], str],
        *,
        require_identity: bool,
    ) -> None:
        self._host = host
        self._term = term
        self._leader_api = leader_api
        self._require_identity = require_identity
        # Serializes the opening of streams with the same certificate name. Otherwise concurrent streams could
        # all pass the rate limit before any of them is charged.
        self._opening: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self.rejected = RejectedIdentities()
        self._version = package_version()

    # The generated stubs do not cover handlers that read and write through the context.
    async def Connect(self, request_iterator: Any, context: Any) -> None:  # type: ignore[override]
        term = self._term()
        if term is None:
            # Reject before reading, so that the agent moves on to the leader quickly.
            await self._abort(context, standby_redirect(self._leader_api()))
            return
        try:
            connection, register = await self._register(context, term)
        except StreamRejected as rejection:
            unclaimed = rejection.unclaimed[:MAX_REJECTED_STOPS]
            stopping = [shard.shard_id for shard in unclaimed]
            log.warning("agent rejected", peer=context.peer(), reason=str(rejection), stopping=stopping)
            await self._disconnect(context, DisconnectReason(rejection.code, str(rejection)), unclaimed)
            return
        try:
            term.attach(connection, register)
            reason = await self._serve(context, connection, term)
        finally:
            term.connections.detach(connection)
            # The node stays ready until its heartbeats time out.
            log.info("agent stream closed", node=connection.node_id)
        if reason is not None:
            await self._disconnect(context, reason)

    async def _disconnect(
        self, context: Any, reason: DisconnectReason, unclaimed: Sequence[pb.RunningShard] = ()
    ) -> None:
        """Send a stop for each shard in `unclaimed`, followed by the stream's final status.

        If the agent does not read these messages within CLOSE_SECONDS, close the TCP connection.
        """
        try:
            async with asyncio.timeout(CLOSE_SECONDS):
                for shard in unclaimed:
                    stop = pb.StopShard(shard_id=shard.shard_id, generation=shard.generation)
                    await context.write(pb.LeaderMessage(stop_shard=stop))
                await self._abort(context, reason)
        except TimeoutError:
            closed = await asyncio.to_thread(close_connection, context.peer())
            log.warning(
                "closed connection of unresponsive agent",
                peer=context.peer(),
                reason=reason.details,
                closed=closed,
            )

    async def _abort(self, context: Any, reason: DisconnectReason) -> None:
        leader = self._leader_api()
        await context.abort(reason.code, reason.details, ((LEADER_METADATA, leader),) if leader else ())

    async def _register(self, context: Any, term: LeaderTerm) -> tuple[Connection, pb.Register]:
        """Read, validate and admit the first message, or raise StreamRejected."""
        peer = await self._authenticate(context)
        if peer is None:
            first = await _read_first(context)
            first = term.accept(first.register.node_id[:NAME_BYTES], first)
        else:
            async with self._opening[peer.name]:
                await term.throttle(peer.name)
                first = term.accept(peer.name, await _read_first(context))
        try:
            register = first_register(first)
        except InvalidRequest as error:
            raise StreamRejected(error.code, str(error)) from None
        if peer is not None and (peer.role is not Role.AGENT or peer.name != register.node_id):
            raise StreamRejected(
                grpc.StatusCode.PERMISSION_DENIED,
                f"the certificate is for {peer}, not for agent {register.node_id}",
            )
        if self._term() is not term:
            # This host lost the leadership while it read the first message. The old term has already closed
            # its streams, so a stream that is attached now would stay open forever.
            redirect = standby_redirect(self._leader_api())
            raise StreamRejected(redirect.code, redirect.details)
        self._admit(term, register, first.sequence)
        return self._open_connection(term, register), register

    async def _authenticate(self, context: Any) -> Identity | None:
        """Return the identity in the caller's certificate.

        Without a certificate, return None in insecure mode, and otherwise raise StreamRejected.
        """
        try:
            return peer_identity(context)
        except NoPeerError as error:
            if not self._require_identity:
                return None
            # If the agent's first write met a closed stream, grpcio would replace this status with INTERNAL.
            await _read_first(context)
            raise StreamRejected(grpc.StatusCode.UNAUTHENTICATED, str(error)) from None

    def _admit(self, term: LeaderTerm, register: pb.Register, sequence: int) -> None:
        """Register the node, or raise StreamRejected if the registration is stale or a duplicate.

        A rejected agent must stop its shards, except the shards that the leader considers live on this node.
        These shards are spared because the rejected agent may not be a second agent: it may be the node's
        only agent, which restarted with a lower incarnation number after losing `incarnation.json`.
        """
        verdict = term.register(register, sequence)
        if verdict is Admission.ADMITTED:
            return
        text = "an agent was rejected because another one has registered under this node_id"
        self.rejected.record(
            register.node_id, text, "give each node its own name and certificate", term.clock()
        )
        newest = term.inventory.nodes[register.node_id].sequence_filter.incarnation
        raise StreamRejected(
            grpc.StatusCode.ALREADY_EXISTS,
            f"node {register.node_id} registered as incarnation {newest} already, this is a {verdict.value} "
            f"({register.incarnation}): check for a second agent with the same node_id",
            [shard for shard in register.running_shards if not term.shards.is_live(register.node_id, shard)],
        )

    def _open_connection(self, term: LeaderTerm, register: pb.Register) -> Connection:
        """Create the connection with Ack and Provision queued first."""
        connection = Connection(register.node_id, register.incarnation)
        ack = pb.Ack(
            leader=self._host, leader_version=self._version, heartbeat_seconds=term.timeouts.heartbeat
        )
        connection.send(pb.LeaderMessage(ack=ack))
        facts = term.inventory.nodes[register.node_id].facts
        if facts is not None:
            connection.send(pb.LeaderMessage(provision=term.provision(facts)))
        return connection

    async def _serve(self, context: Any, connection: Connection, term: LeaderTerm) -> DisconnectReason | None:
        """Read and write until the stream closes. Return the reason, or None if the agent disconnected."""
        reader = asyncio.create_task(_read(context, connection, term), name=f"read-{connection.node_id}")
        writer = asyncio.create_task(
            _write(context, connection, term.clock), name=f"write-{connection.node_id}"
        )
        try:
            waiters: set[asyncio.Future[Any]] = {reader, writer, connection.closed}
            await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
        finally:
            close_reason = connection.closed.result() if connection.closed.done() else None
            reader.cancel()
            writer.cancel()
            results = await asyncio.gather(reader, writer, return_exceptions=True)
        for result in results:
            if isinstance(result, Exception):
                raise result
        return close_reason or next(
            (result for result in results if isinstance(result, DisconnectReason)), None
        )


def standby_redirect(leader_api: str) -> DisconnectReason:
    hint = f"connect to the leader at {leader_api}" if leader_api else "no leader is known yet, try again"
    return DisconnectReason(grpc.StatusCode.UNAVAILABLE, f"this host is a standby: {hint}")


async def _read_first(context: Any) -> pb.AgentMessage:
    try:
        async with asyncio.timeout(REGISTER_SECONDS):
            first = await context.read()
    except TimeoutError:
        raise StreamRejected(
            grpc.StatusCode.INVALID_ARGUMENT, f"no opening message within {REGISTER_SECONDS:g} s"
        ) from None
    if not isinstance(first, pb.AgentMessage):
        raise StreamRejected(grpc.StatusCode.INVALID_ARGUMENT, "no opening message: the stream ended")
    return first


async def _read(context: Any, connection: Connection, term: LeaderTerm) -> DisconnectReason | None:
    while True:
        await term.throttle(connection.node_id)
        message = await context.read()
        if not isinstance(message, pb.AgentMessage):
            return None
        try:
            term.handle(connection, term.accept(connection.node_id, message))
        except RequestError as error:
            return DisconnectReason(error.code, str(error))


async def _write(context: Any, connection: Connection, clock: Clock) -> None:
    """Send queued messages. `Connections.close_stalled` enforces the write deadline."""
    while True:
        message = await connection.outbox.get()
        connection.writing_since = clock()
        await context.write(message)
        connection.writing_since = None
