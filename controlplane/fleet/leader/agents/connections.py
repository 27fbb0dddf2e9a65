"""Open agent streams: one per node, each with a bounded send queue."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass

import grpc

from akv.v1 import agent_pb2 as pb
from controlplane.base.logging import get_logger
from controlplane.base.request_errors import ResourceExhausted, Unavailable

QUEUE_MESSAGES = 64

log = get_logger("fleet-streams")


@dataclass(frozen=True, slots=True)
class DisconnectReason:
    """The gRPC status with which the leader closes a stream."""

    code: grpc.StatusCode
    details: str


class Connection:
    """Handle to one agent's stream. Must be created inside the event loop.

    `writing_since` is the monotonic time at which the current write began, or None when idle.
    """

    def __init__(self, node_id: str, incarnation: int) -> None:
        self.node_id = node_id
        self.incarnation = incarnation
        self.outbox: asyncio.Queue[pb.LeaderMessage] = asyncio.Queue(QUEUE_MESSAGES)
        self.closed: asyncio.Future[DisconnectReason] = asyncio.get_running_loop().create_future()
        self.writing_since: float | None = None

    def send(self, message: pb.LeaderMessage) -> None:
        """Queue a message without blocking.

        Raises:
            Unavailable: The stream is closed.
            ResourceExhausted: The send queue is full.
        """
        if self.closed.done():
            raise Unavailable(f"no agent connected: the stream of node {self.node_id} has ended")
        try:
            self.outbox.put_nowait(message)
        except asyncio.QueueFull:
            raise ResourceExhausted(f"node {self.node_id} is not keeping up with commands") from None

    def close(self, reason: DisconnectReason) -> None:
        """Signal the gRPC handler to close the stream. Only the first call's `reason` is used."""
        if not self.closed.done():
            self.closed.set_result(reason)


class Connections:
    """Open streams by node ID."""

    def __init__(self) -> None:
        self._open: dict[str, Connection] = {}

    def attach(self, connection: Connection) -> None:
        """Register a stream, and close the node's previous stream if it is still open."""
        previous = self._open.get(connection.node_id)
        self._open[connection.node_id] = connection
        if previous is not None:
            log.warning("agent reconnected while an old stream was open", node=connection.node_id)
            previous.close(
                DisconnectReason(grpc.StatusCode.ABORTED, "a newer stream of this node has replaced it")
            )

    def detach(self, connection: Connection) -> None:
        """Unregister a stream, unless a newer stream of the same node has replaced it."""
        if self._open.get(connection.node_id) is connection:
            del self._open[connection.node_id]
        if not connection.closed.done():
            connection.closed.cancel()

    def get(self, node_id: str) -> Connection:
        """Return a node's stream.

        Raises:
            Unavailable: The node is not connected.
        """
        connection = self._open.get(node_id)
        if connection is None:
            raise Unavailable(
                f"no agent connected: node {node_id} has no stream; check that akv-agent runs there"
            )
        return connection

    def send(self, node_id: str, message: pb.LeaderMessage) -> None:
        """Queue a message for a node without blocking.

        Raises:
            Unavailable: The node has no open stream.
            ResourceExhausted: The send queue is full.
        """
        self.get(node_id).send(message)

    def is_open(self, node_id: str) -> bool:
        return node_id in self._open

    def nodes(self) -> list[str]:
        """Return the sorted IDs of connected nodes."""
        return sorted(self._open)

    def close_nodes(self, nodes: Iterable[str], reason: DisconnectReason) -> None:
        for node_id in nodes:
            if (connection := self._open.get(node_id)) is not None:
                connection.close(reason)

    def close_stalled(self, now: float, limit: float) -> None:
        """Close streams whose current write has been blocked for `limit` seconds.

        Keepalive pings cannot detect a stalled agent, because gRPC answers pings even if the agent reads no
        messages.
        """
        for node_id, connection in list(self._open.items()):
            since = connection.writing_since
            if since is not None and now - since >= limit and not connection.closed.done():
                queued = connection.outbox.qsize()
                log.warning("agent stopped reading commands", node=node_id, seconds=limit, queued=queued)
                details = f"node {node_id} has read no command for {limit:g} s"
                connection.close(DisconnectReason(grpc.StatusCode.RESOURCE_EXHAUSTED, details))

    def close_all(self, reason: DisconnectReason) -> None:
        for connection in list(self._open.values()):
            connection.close(reason)
