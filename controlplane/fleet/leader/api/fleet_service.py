"""gRPC handlers for FleetService, the operator API. Hosts other than the leader forward calls to it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar, cast

import grpc

from akv.v1 import fleet_pb2 as pb
from akv.v1 import fleet_pb2_grpc
from controlplane.base.request_errors import (
    HOST_METADATA,
    PermissionDenied,
    RequestError,
    Unauthenticated,
    Unavailable,
)
from controlplane.etcd.errors import StoreError
from controlplane.fleet.leader.agents.requests import MAX_TEST_SECONDS, fabric_test_deadline
from controlplane.fleet.leader.api.operations import Operations
from controlplane.fleet.leader.term import LeaderTerm
from controlplane.security.pki import Role
from controlplane.security.tls import NoPeerError, peer_identity

# Marks a forwarded call. Prevents a loop when two hosts each believe that the other is the leader.
FORWARDED_METADATA = "akv-forwarded-by"

ChannelFactory = Callable[[str], grpc.aio.Channel]

READ_SECONDS = 10.0
CHANGE_SECONDS = 30.0
AGENT_REQUEST_SECONDS = 200.0
# An operator's bandwidth test call may last this much longer than the leader's request to the agents. The
# request to the agents therefore times out first, with an error that identifies the unresponsive node.
DEADLINE_MARGIN_SECONDS = 10.0

R = TypeVar("R")
Work = Callable[[Operations, Any], Awaitable[R]]


class Forwarder:
    """Lazily opened channel from a standby to the current leader."""

    def __init__(self, host: str, channel: ChannelFactory) -> None:
        self._host = host
        self._open_channel = channel
        self._target = ""
        self._channel: grpc.aio.Channel | None = None

    async def call(self, leader_api: str, method: str, request: Any, seconds: float) -> Any:
        """Call a FleetService method on the leader.

        Raises:
            Unavailable: No leader is known.
            AioRpcError: The call failed on the leader.
        """
        if not leader_api:
            raise Unavailable("no leader is elected: retry in a few seconds, or see clustercli alarms")
        if self._channel is None or leader_api != self._target:
            await self.close()
            self._channel = self._open_channel(leader_api)
            self._target = leader_api
        stub = fleet_pb2_grpc.FleetServiceStub(self._channel)
        forwarded = ((FORWARDED_METADATA, self._host),)
        return await getattr(stub, method)(request, timeout=seconds, metadata=forwarded)

    async def close(self) -> None:
        channel, self._channel = self._channel, None
        if channel is not None:
            await channel.close()


def _handler(seconds: float, work: Work[Any]) -> Any:
    """Build a gRPC handler that runs `work` with a timeout of `seconds`."""

    async def method(servicer: FleetServicer, request: Any, context: Any) -> Any:
        return await servicer._run(request, context, seconds, work)

    return method


class FleetServicer(fleet_pb2_grpc.FleetServiceServicer):
    """Authorizes operator calls and runs them on the leader.

    Args:
        host: Name of this host.
        term: Returns the leader's state, or None if this host is not the leader.
        leader_api: Returns the leader's ADDR:PORT, if known.
        forwarder: Sends calls to the leader.
        require_identity: Reject callers without a certificate. False only in insecure mode.
    """

    def __init__(
        self,
        host: str,
        term: Callable[[], LeaderTerm | None],
        leader_api: Callable[[], str],
        forwarder: Forwarder,
        *,
        require_identity: bool,
    ) -> None:
        self._host = host
        self._term = term
        self._leader_api = leader_api
        self._forwarder = forwarder
        self._require_identity = require_identity

    ListNodes = _handler(READ_SECONDS, lambda ops, request: ops.list_nodes())
    GetNode = _handler(READ_SECONDS, lambda ops, request: ops.get_node(request.node_id))
    GetLogs = _handler(CHANGE_SECONDS, Operations.get_logs)
    ListShards = _handler(READ_SECONDS, lambda ops, request: ops.list_shards(request.model))
    ApplyModel = _handler(CHANGE_SECONDS, lambda ops, request: ops.apply_model(request.model))
    GetModels = _handler(READ_SECONDS, lambda ops, request: ops.get_models(request.name))
    DeleteModel = _handler(CHANGE_SECONDS, lambda ops, request: ops.delete_model(request.name))
    ScaleModel = _handler(
        CHANGE_SECONDS, lambda ops, request: ops.scale_model(request.name, request.replicas)
    )
    DrainNode = _handler(
        CHANGE_SECONDS, lambda ops, request: ops.drain_node(request.node_id, undo=request.undo)
    )
    SetEngines = _handler(CHANGE_SECONDS, Operations.set_engines)
    RemoveNodeWeights = _handler(AGENT_REQUEST_SECONDS, Operations.remove_weights)
    ForgetNode = _handler(CHANGE_SECONDS, lambda ops, request: ops.forget_node(request.node_id))
    ScanFabric = _handler(AGENT_REQUEST_SECONDS, lambda ops, request: ops.fabric.scan(request))
    RescanFabrics = _handler(AGENT_REQUEST_SECONDS, lambda ops, request: ops.fabric.rescan())
    ListFabrics = _handler(READ_SECONDS, lambda ops, request: ops.fabric.describe(request.name))
    ForgetFabric = _handler(AGENT_REQUEST_SECONDS, lambda ops, request: ops.fabric.forget(request.name))
    CheckNode = _handler(AGENT_REQUEST_SECONDS, lambda ops, request: ops.check_node(request.node_id))
    PairRails = _handler(READ_SECONDS, lambda ops, request: ops.fabric.pair(request))

    async def TestRail(self, request: Any, context: Any) -> pb.TestRailResponse:
        limit = fabric_test_deadline(min(request.seconds, MAX_TEST_SECONDS)) + DEADLINE_MARGIN_SECONDS
        return await self._run(request, context, limit, lambda ops, request: ops.fabric.test(request))

    async def _run(self, request: Any, context: Any, seconds: float, work: Work[R]) -> R:
        """Run or forward a call within `seconds` or the caller's deadline, and map errors to gRPC status."""
        remaining = context.time_remaining()
        limit = seconds if remaining is None else min(seconds, remaining)
        rejected_by = self._host
        try:
            self._authorize(context)
            async with asyncio.timeout(limit):
                term = self._term()
                if term is not None:
                    return await work(Operations(term, self._host), request)
                return cast(R, await self._forward(request, context, limit))
        except RequestError as error:
            code, details = error.code, str(error)
        except StoreError as error:
            code, details = grpc.StatusCode.UNAVAILABLE, f"etcd: {error}; retry"
        except grpc.aio.AioRpcError as error:
            code, details = error.code(), error.details() or ""
            # Older releases of grpcio have a Metadata class that dict() cannot read as a mapping.
            metadata = dict(iter(error.trailing_metadata() or ()))
            rejected_by = str(metadata.get(HOST_METADATA, self._leader_api()))
        except TimeoutError:
            code, details = grpc.StatusCode.DEADLINE_EXCEEDED, f"timed out after {limit:.1f} s; retry"
        await context.abort(code, details, ((HOST_METADATA, rejected_by),))
        raise AssertionError("abort always raises")

    async def _forward(self, request: Any, context: Any, seconds: float) -> Any:
        if any(key == FORWARDED_METADATA for key, _ in context.invocation_metadata()):
            raise Unavailable(
                f"{self._host} is not the leader: retry in a few seconds, or see clustercli alarms"
            )
        method = type(request).__name__.removesuffix("Request")  # buf lint enforces this naming
        return await self._forwarder.call(self._leader_api(), method, request, seconds)

    def _authorize(self, context: Any) -> None:
        """Require an admin or host certificate. Hosts are allowed because they forward admins' calls."""
        try:
            peer = peer_identity(context)
        except NoPeerError as error:
            if not self._require_identity:
                return
            raise Unauthenticated(str(error)) from None
        if peer.role not in {Role.ADMIN, Role.HOST}:
            raise PermissionDenied(f"{peer} may not administer the fleet: use an admin's certificate")
