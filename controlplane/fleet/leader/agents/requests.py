"""Request/response calls over agent streams: logs, fabric scans, bandwidth tests, checks and weight removal.

Each request has an ID and a deadline, and fails immediately if its stream closes.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from google.protobuf.message import Message

from akv.v1 import agent_pb2 as pb
from akv.v1 import plan_pb2
from controlplane.base.logging import get_logger
from controlplane.base.request_errors import (
    DeadlineExceeded,
    InvalidRequest,
    NotFound,
    RequestError,
    Unavailable,
)
from controlplane.base.tasks import cancel_and_wait
from controlplane.fleet.leader.agents.connections import Connection, Connections

LOGS_SECONDS = 10.0
SCAN_SECONDS = 180.0
TEST_EXTRA_SECONDS = 300.0
REMOVE_SECONDS = 60.0
DOCTOR_SECONDS = 75.0
# After one side of a bandwidth test fails, the leader waits this long for the other side's error, because
# either error may explain the failure.
PEER_ERROR_SECONDS = 2.0
MAX_LOG_LINES = 5000
MAX_PATHS = 1000
MAX_TEST_SECONDS = 600
# A request can have several responses: a test server reports its port and then its result.
_MAX_RESPONSES = 4

R = TypeVar("R")

log = get_logger("fleet-requests")


def fabric_test_deadline(seconds: int) -> float:
    """Return the deadline in seconds for a bandwidth test, including time to install perftest."""
    return seconds + TEST_EXTRA_SECONDS


@dataclass(slots=True)
class PendingRequest:
    request_id: str
    connection: Connection
    description: str
    _responses: asyncio.Queue[Any]

    @property
    def node_id(self) -> str:
        return self.connection.node_id

    async def next(self, expected: type[R], seconds: float) -> R:
        """Wait for the next response.

        Raises:
            DeadlineExceeded: No response arrived within `seconds`.
            Unavailable: The stream closed.
            RequestError: The response has the wrong type.
        """
        response = asyncio.ensure_future(self._responses.get())
        closed = self.connection.closed
        try:
            await asyncio.wait({response, closed}, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
            if response.done():
                if isinstance(result := response.result(), expected):
                    return result
                raise RequestError(
                    f"node {self.node_id} responded to {self.description} with a {type(result).__name__}"
                )
        finally:
            response.cancel()
        if closed.done():
            raise Unavailable(
                f"node {self.node_id}: its stream closed before it responded to {self.description}; retry"
            )
        raise DeadlineExceeded(
            f"node {self.node_id} did not respond to {self.description} within {seconds:g} s; see its log"
        )

    def deliver(self, response: Any) -> None:
        """Queue a response. Excess responses are dropped."""
        with contextlib.suppress(asyncio.QueueFull):
            self._responses.put_nowait(response)


class AgentRequests:
    """Sends requests and matches responses to them. Methods raise RequestError or a subclass."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._pending: dict[str, PendingRequest] = {}
        self._ids = itertools.count(1)

    def __len__(self) -> int:
        return len(self._pending)

    @contextlib.contextmanager
    def send(self, node_id: str, description: str, message: pb.LeaderMessage) -> Iterator[PendingRequest]:
        """Send a request under a new ID, and accept responses until the context exits."""
        connection = self._connections.get(node_id)
        request_id = f"request-{next(self._ids)}"
        getattr(message, message.WhichOneof("message") or "").request_id = request_id
        pending = PendingRequest(request_id, connection, description, asyncio.Queue(_MAX_RESPONSES))
        self._pending[request_id] = pending
        try:
            connection.send(message)
            yield pending
        finally:
            del self._pending[request_id]

    def on_response(self, node_id: str, response: Any) -> None:
        """Deliver a response. Late responses and responses from the wrong node are dropped."""
        pending = self._pending.get(response.request_id)
        if pending is None:
            return
        if pending.node_id != node_id:
            log.warning("response from the wrong node dropped", node=node_id, expected=pending.node_id)
            return
        pending.deliver(response)

    async def logs(self, node_id: str, source: str, lines: int, cursor: str) -> pb.LogsResponse:
        """Fetch the last `lines` lines of a log, or the lines after `cursor`."""
        if not 0 <= lines <= MAX_LOG_LINES:
            raise InvalidRequest(f"{lines} lines requested; use 1 to {MAX_LOG_LINES}")
        request = pb.LogsRequest(source=source or "agent", lines=lines or 100, cursor=cursor)
        with self.send(node_id, "log requests", pb.LeaderMessage(logs_request=request)) as pending:
            response = await pending.next(pb.LogsResponse, LOGS_SECONDS)
        if response.error:
            known = f"; available logs: {', '.join(response.sources)}" if response.sources else ""
            raise NotFound(f"node {node_id}: {response.error}{known}")
        return response

    async def scan_fabric(self, node_id: str, hca: str, port: int) -> pb.FabricScanResponse:
        message = pb.LeaderMessage(fabric_scan_request=pb.FabricScanRequest(hca=hca, port=port))
        with self.send(node_id, "fabric scans", message) as pending:
            response = await pending.next(pb.FabricScanResponse, SCAN_SECONDS)
        if response.error or not response.topology.links:
            reason = response.error or "the scan found no links"
            raise RequestError(f"node {node_id} could not map the fabric of {hca}/{port}: {reason}")
        return response

    async def test_fabric(
        self, server: tuple[str, pb.FabricTestRequest], client: tuple[str, pb.FabricTestRequest]
    ) -> pb.FabricTestResponse:
        """Run a bandwidth test: start the server, wait until it listens, then start the client.

        Args:
            server: Node ID and request for the server side.
            client: Node ID and request for the client side. This method adds the server's TCP port.

        Returns:
            The client's measurement.
        """
        seconds = client[1].seconds
        if not 1 <= seconds <= MAX_TEST_SECONDS:
            raise InvalidRequest(f"invalid test duration {seconds} s; use 1 to {MAX_TEST_SECONDS}")
        self._connections.get(client[0])  # Do not start the server if the client is disconnected.
        limit = fabric_test_deadline(seconds)
        with self._test(*server) as server_call:
            listening = await server_call.next(Message, limit)
            if not isinstance(listening, pb.FabricTestListening):
                reason = getattr(listening, "error", "")
                raise RequestError(f"node {server[0]} could not start the test server: {reason}")
            request = pb.FabricTestRequest()
            request.CopyFrom(client[1])
            request.tcp_port = listening.tcp_port
            with self._test(client[0], request) as client_call:
                return await _measurement(client_call, server_call, limit)

    @contextlib.contextmanager
    def _test(self, node_id: str, request: pb.FabricTestRequest) -> Iterator[PendingRequest]:
        """Start one side of a bandwidth test, and cancel that side when the context exits.

        The cancellation stops the test process if the other side fails or the caller is cancelled.
        """
        message = pb.LeaderMessage(fabric_test_request=request)
        with self.send(node_id, "fabric tests", message) as pending:
            try:
                yield pending
            finally:
                cancel = pb.CancelFabricTest(request_id=pending.request_id)
                # Sending fails if the stream has closed. The agent then cancels its tests by itself.
                with contextlib.suppress(RequestError):
                    pending.connection.send(pb.LeaderMessage(cancel_fabric_test=cancel))

    async def doctor(self, node_id: str, cards: Sequence[plan_pb2.CardTarget]) -> pb.DoctorResponse:
        message = pb.LeaderMessage(doctor_request=pb.DoctorRequest(cards=cards))
        with self.send(node_id, "node checks", message) as pending:
            response = await pending.next(pb.DoctorResponse, DOCTOR_SECONDS)
        if response.error:
            raise RequestError(f"node {node_id} could not run the checks: {response.error}")
        return response

    async def remove_weights(self, node_id: str, paths: list[str]) -> pb.RemoveWeightsResponse:
        """Request the deletion of cached weights. The agent keeps any path that is unsafe to delete."""
        if not 1 <= len(paths) <= MAX_PATHS:
            raise InvalidRequest(f"{len(paths)} paths given; use 1 to {MAX_PATHS}")
        message = pb.LeaderMessage(remove_weights=pb.RemoveWeights(paths=paths))
        with self.send(node_id, "requests to remove weights", message) as pending:
            response = await pending.next(pb.RemoveWeightsResponse, REMOVE_SECONDS)
        if response.error:
            raise RequestError(f"node {node_id} removed nothing: {response.error}")
        return response


async def _measurement(
    client: PendingRequest, server: PendingRequest, seconds: float
) -> pb.FabricTestResponse:
    """Wait for the client's result. If either side fails first, raise both sides' errors as one exception."""
    sides = [asyncio.create_task(_test_result(side, seconds)) for side in (client, server)]
    try:
        for finished in asyncio.as_completed(sides):
            await finished
            if sides[0].done():
                break
        return sides[0].result()
    except RequestError as first:
        await asyncio.wait(sides, timeout=PEER_ERROR_SECONDS)
        errors = [str(side.exception()) for side in sides if side.done() and side.exception()]
        raise type(first)("; ".join(errors)) from None
    finally:
        await cancel_and_wait(*sides)


async def _test_result(side: PendingRequest, seconds: float) -> pb.FabricTestResponse:
    response = await side.next(pb.FabricTestResponse, seconds)
    if response.error:
        raise RequestError(f"node {side.node_id} could not run the test: {response.error}")
    return response
