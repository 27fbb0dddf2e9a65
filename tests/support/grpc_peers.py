"""Test gRPC servers for the gateway's control process: a cluster host and a dataplane."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent import futures
from pathlib import Path
from typing import NoReturn

import grpc

from akv.v1 import cluster_pb2, cluster_pb2_grpc, dataplane_pb2, dataplane_pb2_grpc, plan_pb2
from tests.support.procs import DEFAULT_TIMEOUT, wait_until


class ClusterHost(cluster_pb2_grpc.ClusterServiceServicer):
    """Serves a configurable member list."""

    def __init__(self, address: str, uuid: str, endpoints: Sequence[str]) -> None:
        self.address = address
        self.uuid = uuid
        self.endpoints = list(endpoints)
        self.calls = 0
        self.epoch = 0
        self._server = grpc.server(futures.ThreadPoolExecutor(2))
        cluster_pb2_grpc.add_ClusterServiceServicer_to_server(self, self._server)
        self.port = self._server.add_insecure_port(f"{address}:0")
        self._server.start()

    @property
    def entry(self) -> str:
        """This host's entry for `cluster_hostname`."""
        return f"{self.address}:{self.port}"

    def GetMembers(
        self, request: cluster_pb2.GetMembersRequest, context: grpc.ServicerContext
    ) -> cluster_pb2.GetMembersResponse:
        self.calls += 1
        return self.answer()

    def refused(self, request: object, context: grpc.ServicerContext) -> NoReturn:
        """Reject calls that a gateway must not make."""
        context.abort(grpc.StatusCode.UNIMPLEMENTED, "this host names its members only")

    AddNode = CreateCluster = GetCluster = JoinCluster = RemoveNode = refused

    def answer(self) -> cluster_pb2.GetMembersResponse:
        members = [
            cluster_pb2.Member(host="h", client_urls=[f"http://{endpoint}"], started=True)
            for endpoint in self.endpoints
        ]
        return cluster_pb2.GetMembersResponse(
            epoch=self.epoch, cluster_uuid=self.uuid, cluster_name="test", members=members
        )

    def stop(self) -> None:
        self._server.stop(None).wait(5)


class RecordingDataplane(dataplane_pb2_grpc.DataplaneServiceServicer):
    """Records applied plans and enforces their order. Every routable card is reported as active."""

    def __init__(self, socket: Path) -> None:
        self.socket = socket
        self.applied: list[plan_pb2.Plan] = []
        self.plans_read = 0
        self.refuse: str | None = None
        self.refused = 0
        self.refused_changes = 0
        self._lock = threading.Lock()
        self._server: grpc.Server | None = None
        self.start()

    def start(self) -> None:
        """Start without a plan, like a new process."""
        self.plan: plan_pb2.Plan | None = None
        self.unsettled = False
        self.get_plan_gate = threading.Event()  # clear it to delay GetPlan responses
        self.get_plan_gate.set()
        self._server = grpc.server(futures.ThreadPoolExecutor(2))
        dataplane_pb2_grpc.add_DataplaneServiceServicer_to_server(self, self._server)
        self._server.add_insecure_port(f"unix:{self.socket}")
        self._server.start()

    def stop(self) -> None:
        if self._server is not None:
            self._server.stop(None).wait(5)
            self._server = None

    def wait_plan(
        self, predicate: Callable[[plan_pb2.Plan], bool], description: str, seconds: float = DEFAULT_TIMEOUT
    ) -> plan_pb2.Plan:
        """Wait for a plan that satisfies `predicate` and return it."""
        return wait_until(
            lambda: self.plan if self.plan is not None and predicate(self.plan) else None,
            description,
            seconds,
        )

    def ApplyPlan(
        self, request: dataplane_pb2.ApplyPlanRequest, context: grpc.ServicerContext
    ) -> dataplane_pb2.ApplyPlanResponse:
        with self._lock:
            if self.refuse is not None:
                self.refused += 1
                context.abort(grpc.StatusCode.INVALID_ARGUMENT, self.refuse)
            served = self.plan
            if served is not None and served.cluster_uuid != request.plan.cluster_uuid:
                if not request.allow_cluster_change:
                    self.refused_changes += 1
                    context.abort(grpc.StatusCode.FAILED_PRECONDITION, "a plan of another cluster")
            elif served is not None and served.sequence >= request.plan.sequence:
                context.abort(grpc.StatusCode.FAILED_PRECONDITION, "an older plan")
            self.plan = request.plan
            self.unsettled = False
            self.applied.append(request.plan)
            return dataplane_pb2.ApplyPlanResponse(changed=True)

    def GetPlan(
        self, request: dataplane_pb2.GetPlanRequest, context: grpc.ServicerContext
    ) -> dataplane_pb2.GetPlanResponse:
        self.plans_read += 1
        if not self.get_plan_gate.wait(DEFAULT_TIMEOUT):
            context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, "the test holds this answer")
        return dataplane_pb2.GetPlanResponse(plan=self.plan, unsettled=self.unsettled)

    def ListClears(
        self, request: dataplane_pb2.ListClearsRequest, context: grpc.ServicerContext
    ) -> dataplane_pb2.ListClearsResponse:
        return dataplane_pb2.ListClearsResponse()

    def MergeClears(
        self, request: dataplane_pb2.MergeClearsRequest, context: grpc.ServicerContext
    ) -> dataplane_pb2.MergeClearsResponse:
        return dataplane_pb2.MergeClearsResponse()

    def SaveClear(
        self, request: dataplane_pb2.SaveClearRequest, context: grpc.ServicerContext
    ) -> dataplane_pb2.SaveClearResponse:
        context.abort(grpc.StatusCode.UNIMPLEMENTED, "this dataplane saves no clears")

    def SyncClears(
        self, request: dataplane_pb2.SyncClearsRequest, context: grpc.ServicerContext
    ) -> dataplane_pb2.SyncClearsResponse:
        context.abort(grpc.StatusCode.UNIMPLEMENTED, "this dataplane has no clients")

    def GetStatus(
        self, request: dataplane_pb2.GetStatusRequest, context: grpc.ServicerContext
    ) -> dataplane_pb2.GetStatusResponse:
        slots = self.plan.slots if self.plan is not None else []
        cards = [
            dataplane_pb2.CardStatus(
                serial=slot.card.serial,
                slot=slot.slot,
                state="live" if slot.routable else "stopped",
                active=slot.routable,
            )
            for slot in slots
        ]
        return dataplane_pb2.GetStatusResponse(
            cards=cards,
            counters={"gets": 7},
            backend="recording",
            plan_sequence=self.plan.sequence if self.plan is not None else 0,
        )


def serials(plan: plan_pb2.Plan, *, routable: bool = True) -> set[str]:
    """Return the serials of the routable, or unroutable, slots."""
    return {slot.card.serial for slot in plan.slots if slot.routable is routable}
