"""gRPC handlers for FleetService, the operator API. Hosts other than the leader forward calls to it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import grpc

from akv.v1 import fleet_pb2 as pb
from akv.v1 import fleet_pb2_grpc
from controlplane.base.channels import RETRY_ADVICE, LeaderChannel
from controlplane.base.request_errors import (
    HOST_METADATA,
    PermissionDenied,
    RequestError,
    Unauthenticated,
    Unavailable,
)
from controlplane.base.rpc import Call, Method, Service
from controlplane.etcd.errors import StoreError
from controlplane.fleet.leader.agents.requests import MAX_TEST_SECONDS, fabric_test_deadline
from controlplane.fleet.leader.api.operations import Operations
from controlplane.fleet.leader.term import LeaderTerm
from controlplane.security.pki import Role
from controlplane.security.tls import NoPeerError, peer_identity

# Marks a forwarded call. Prevents a loop when two hosts each believe that the other is the leader.
FORWARDED_METADATA = "akv-forwarded-by"

READ_SECONDS = 10.0
CHANGE_SECONDS = 30.0
AGENT_REQUEST_SECONDS = 200.0
# An operator's bandwidth test call may last this much longer than the leader's request to the agents. The
# request to the agents therefore times out first, with an error that identifies the unresponsive node.
DEADLINE_MARGIN_SECONDS = 10.0

TEST_RAIL_SECONDS = fabric_test_deadline(MAX_TEST_SECONDS) + DEADLINE_MARGIN_SECONDS

Work = Callable[[Operations, Any], Awaitable[object]]

_METHODS: dict[str, tuple[float, Work]] = {
    "ListNodes": (READ_SECONDS, lambda ops, request: ops.list_nodes()),
    "GetNode": (READ_SECONDS, lambda ops, request: ops.get_node(request.node_id)),
    "GetLogs": (CHANGE_SECONDS, Operations.get_logs),
    "ListShards": (READ_SECONDS, lambda ops, request: ops.list_shards(request.model)),
    "ApplyModel": (CHANGE_SECONDS, lambda ops, request: ops.apply_model(request.model)),
    "GetModels": (READ_SECONDS, lambda ops, request: ops.get_models(request.name)),
    "DeleteModel": (CHANGE_SECONDS, lambda ops, request: ops.delete_model(request.name)),
    "ScaleModel": (CHANGE_SECONDS, lambda ops, request: ops.scale_model(request.name, request.replicas)),
    "DrainNode": (CHANGE_SECONDS, lambda ops, request: ops.drain_node(request.node_id, undo=request.undo)),
    "SetEngines": (CHANGE_SECONDS, Operations.set_engines),
    "RemoveNodeWeights": (AGENT_REQUEST_SECONDS, Operations.remove_weights),
    "ForgetNode": (CHANGE_SECONDS, lambda ops, request: ops.forget_node(request.node_id)),
    "ScanFabric": (AGENT_REQUEST_SECONDS, lambda ops, request: ops.fabric.scan(request)),
    "RescanFabrics": (AGENT_REQUEST_SECONDS, lambda ops, request: ops.fabric.rescan()),
    "ListFabrics": (READ_SECONDS, lambda ops, request: ops.fabric.describe(request.name)),
    "ForgetFabric": (AGENT_REQUEST_SECONDS, lambda ops, request: ops.fabric.forget(request.name)),
    "CheckNode": (AGENT_REQUEST_SECONDS, lambda ops, request: ops.check_node(request.node_id)),
    "PairRails": (READ_SECONDS, lambda ops, request: ops.fabric.pair(request)),
    "TestRail": (TEST_RAIL_SECONDS, lambda ops, request: ops.fabric.test(request)),
}


class FleetServicer:
    """Authorizes operator calls and runs them on the leader.

    Args:
        host: Name of this host.
        term: Returns the leader's state, or None if this host is not the leader.
        leader_api: Returns the leader's ADDR:PORT, if known.
        leader: Carries the forwarded calls to the leader.
        require_identity: Reject callers without a certificate. False only in insecure mode.
    """

    def __init__(
        self,
        host: str,
        term: Callable[[], LeaderTerm | None],
        leader_api: Callable[[], str],
        leader: LeaderChannel,
        *,
        require_identity: bool,
    ) -> None:
        self._host = host
        self._term = term
        self._leader_api = leader_api
        self._leader = leader
        self._require_identity = require_identity

    def service(self) -> Service:
        methods = {
            name: Method(seconds, partial(self._run, name, work))
            for name, (seconds, work) in _METHODS.items()
        }
        return Service(pb.DESCRIPTOR.services_by_name["FleetService"], self._host, methods)

    async def _run(self, name: str, work: Work, call: Call) -> object:
        self._authorize(call.context)
        if (term := self._term()) is None:
            return await self._forward(name, call)
        try:
            return await work(Operations(term, self._host), call.request)
        except StoreError as error:
            raise Unavailable(f"etcd: {error}; retry") from error

    async def _forward(self, name: str, call: Call) -> object:
        if any(key == FORWARDED_METADATA for key, _ in call.context.invocation_metadata()):
            raise Unavailable(f"{self._host} is not the leader: {RETRY_ADVICE}")
        try:
            async with self._leader.use(self._leader_api()) as channel:
                method = getattr(fleet_pb2_grpc.FleetServiceStub(channel), name)
                marker = (FORWARDED_METADATA, self._host)
                return await method(call.request, timeout=call.seconds, metadata=[marker])
        except grpc.aio.AioRpcError as error:
            rejection = RequestError(error.details() or "")
            rejection.code = error.code()
            # Older releases of grpcio have a Metadata class that dict() cannot read as a mapping.
            metadata = dict(iter(error.trailing_metadata() or ()))
            rejection.host = str(metadata.get(HOST_METADATA, self._leader_api()))
            raise rejection from error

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
