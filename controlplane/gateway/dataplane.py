"""gRPC client for the dataplane, and conversion between plans and their protobuf messages."""

from __future__ import annotations

from dataclasses import asdict, dataclass

import grpc

from akv.v1 import cache_pb2, dataplane_pb2, dataplane_pb2_grpc, plan_pb2
from controlplane.base.channels import DIRECT_OPTIONS
from controlplane.base.unix_sockets import unix_target
from controlplane.base.version import package_version
from controlplane.model.generations import GenerationTable
from controlplane.model.namespace_names import MAX_PLAN_BYTES, Clear, ClearTable
from controlplane.model.nvme import CardPath
from controlplane.model.plan import GatewayPlan, PlannedCard, UnroutableReason

CALL_SECONDS = 2.0

_OPTIONS = (
    *DIRECT_OPTIONS,
    ("grpc.max_receive_message_length", MAX_PLAN_BYTES),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 200),
    ("grpc.max_reconnect_backoff_ms", 500),
    # A Unix socket has no host name, so supply an HTTP/2 authority that every gRPC server accepts.
    ("grpc.default_authority", "localhost"),
)


class PlanError(ValueError):
    """The dataplane returned a plan that this version cannot represent."""


def plan_to_message(plan: GatewayPlan, sequence: int) -> plan_pb2.Plan:
    return plan_pb2.Plan(
        cluster_uuid=plan.cluster_uuid,
        sequence=sequence,
        layout_version=plan.layout_version,
        num_dbs=plan.num_dbs,
        fingerprint=plan.fingerprint,
        slots=[_slot_to_message(card) for card in plan.cards],
        generations=_table_to_message(plan.generations) if plan.generations is not None else None,
    )


def _table_to_message(table: GenerationTable) -> plan_pb2.GenerationTable:
    return plan_pb2.GenerationTable(
        default_generation=table.default, namespaces=table.namespaces, revision=table.revision
    )


def _slot_to_message(card: PlannedCard) -> plan_pb2.SlotAssignment:
    paths = [plan_pb2.CardPath(**asdict(path)) for path in card.paths]
    target = plan_pb2.CardTarget(serial=card.serial, nqn=card.nqn, uuid=card.uuid, paths=paths)
    return plan_pb2.SlotAssignment(
        slot=card.slot, card=target, routable=card.routable, reason=card.reason or "", draining=card.draining
    )


def plan_from_message(message: plan_pb2.Plan) -> GatewayPlan:
    """Convert a message to a plan, dropping its sequence number.

    Raises:
        PlanError: A path has an unknown transport.
    """
    cards = tuple(_slot_from_message(slot) for slot in message.slots)
    generations = None
    table = message.generations
    if message.HasField("generations"):
        generations = GenerationTable(table.default_generation, dict(table.namespaces), table.revision)
    return GatewayPlan(message.cluster_uuid, message.num_dbs, cards, message.layout_version, generations)


def _slot_from_message(slot: plan_pb2.SlotAssignment) -> PlannedCard:
    card = slot.card
    paths = tuple(_path_from_message(path) for path in card.paths)
    # Treat an unknown reason as ABSENT, so that the card returns to service as soon as it is seen in etcd.
    reason = next((known for known in UnroutableReason if known == slot.reason), UnroutableReason.ABSENT)
    return PlannedCard(
        slot.slot, card.serial, card.nqn, card.uuid, paths, None if slot.routable else reason, slot.draining
    )


def _path_from_message(path: plan_pb2.CardPath) -> CardPath:
    if path.transport == "tcp":
        return CardPath("tcp", path.traddr, path.trsvcid, path.insecure_skip_verify)
    if path.transport == "rdma":
        return CardPath("rdma", path.traddr, path.trsvcid, path.insecure_skip_verify)
    raise PlanError(f"the dataplane's plan has a path with the transport {path.transport!r}")


class DataplaneError(Exception):
    """A call failed. `refused` is True for a rejected call, and False if the dataplane was unreachable."""

    def __init__(self, text: str, *, refused: bool = False) -> None:
        super().__init__(text)
        self.refused = refused


@dataclass(frozen=True, slots=True)
class ServedPlan:
    """The dataplane's current plan.

    Attributes:
        plan: None if no plan has been applied.
        sequence: 0 if no plan has been applied.
        settled: False if the previous plan may still be in effect.
    """

    plan: GatewayPlan | None
    sequence: int
    settled: bool = True


class DataplaneClient:
    """Client of DataplaneService on the Unix socket at `socket_path`. Must be created inside the event loop.

    The client connects on first use and reconnects automatically. The default RPC timeout is `CALL_SECONDS`.
    """

    def __init__(self, socket_path: str) -> None:
        self._channel = grpc.aio.insecure_channel(unix_target(socket_path), options=_OPTIONS)
        self._stub: dataplane_pb2_grpc.DataplaneServiceAsyncStub = dataplane_pb2_grpc.DataplaneServiceStub(
            self._channel
        )

    async def close(self) -> None:
        await self._channel.close()

    async def get_plan(self, seconds: float = CALL_SECONDS) -> ServedPlan:
        """Return the current plan, waiting up to `seconds` for the dataplane to come up.

        Raises:
            DataplaneError: The dataplane did not answer in time, or this version cannot represent the plan.
        """
        try:
            response = await self._stub.GetPlan(
                dataplane_pb2.GetPlanRequest(release=package_version()), timeout=seconds, wait_for_ready=True
            )
            if not response.HasField("plan"):
                return ServedPlan(None, 0)
            plan = plan_from_message(response.plan)
            return ServedPlan(plan, response.plan.sequence, settled=not response.unsettled)
        except grpc.aio.AioRpcError as error:
            raise _failure("GetPlan", error) from error
        except PlanError as error:
            raise DataplaneError(str(error), refused=True) from error

    async def apply_plan(self, plan: GatewayPlan, sequence: int, allow_cluster_change: bool) -> None:
        """Send a plan and return once every worker uses it.

        Args:
            plan: The plan.
            sequence: The plan's sequence number. Within one cluster, the dataplane refuses a number that is
                lower than its current sequence number.
            allow_cluster_change: Allow `plan` to replace a plan from another cluster.

        Raises:
            DataplaneError: The call failed. If `refused` is False, the plan may be in effect anyway. Retrying
                is safe.
        """
        request = dataplane_pb2.ApplyPlanRequest(
            plan=plan_to_message(plan, sequence),
            allow_cluster_change=allow_cluster_change,
            release=package_version(),
        )
        try:
            await self._stub.ApplyPlan(request, timeout=CALL_SECONDS)
        except grpc.aio.AioRpcError as error:
            raise _failure("ApplyPlan", error) from error

    async def get_status(self) -> dataplane_pb2.GetStatusResponse:
        """Return card states and data path counters.

        Raises:
            DataplaneError: The dataplane is not running or did not answer in time.
        """
        try:
            return await self._stub.GetStatus(dataplane_pb2.GetStatusRequest(), timeout=CALL_SECONDS)
        except grpc.aio.AioRpcError as error:
            raise _failure("GetStatus", error) from error

    async def sync_clears(self, request: dataplane_pb2.SyncClearsRequest) -> dict[str, str]:
        """Return the nonce (the unique ID) of each clear that the cluster has not recorded, by namespace.

        The call waits up to `request.wait_seconds` for a new clear.

        Raises:
            DataplaneError: The dataplane is not running or did not answer in time.
        """
        try:
            response = await self._stub.SyncClears(request, timeout=request.wait_seconds + CALL_SECONDS)
        except grpc.aio.AioRpcError as error:
            raise _failure("SyncClears", error) from error
        return dict(response.unrecorded)

    async def list_clears(self) -> list[cache_pb2.CacheNamespace]:
        """Return the namespaces with a clear that no cluster has recorded.

        Raises:
            DataplaneError: The dataplane is not running or did not answer in time.
        """
        try:
            response = await self._stub.ListClears(dataplane_pb2.ListClearsRequest(), timeout=CALL_SECONDS)
        except grpc.aio.AioRpcError as error:
            raise _failure("ListClears", error) from error
        return list(response.namespaces)

    async def merge_clears(self, clears: dict[str, Clear]) -> ClearTable:
        """Offer peers' clears to the dataplane, and return the clears in effect.

        Raises:
            DataplaneError: The dataplane is not running or did not answer in time.
        """
        request = dataplane_pb2.MergeClearsRequest()
        for name, clear in clears.items():
            request.clears.add(name=name, time=clear.time, nonce=clear.nonce)
        try:
            response = await self._stub.MergeClears(request, timeout=CALL_SECONDS)
        except grpc.aio.AioRpcError as error:
            raise _failure("MergeClears", error) from error
        merged = {clear.name: Clear(clear.time, clear.nonce) for clear in response.clears}
        own = frozenset(clear.name for clear in response.clears if clear.own)
        return ClearTable(merged, own, lost=response.lost)

    async def save_clear(self, name: str, seconds: float) -> bool:
        """Clear a namespace or a tenant durably. Return False if no record is left for the clear.

        Raises:
            DataplaneError: The dataplane is not running, or has not saved the clear within `seconds`.
        """
        request = dataplane_pb2.SaveClearRequest(name=name)
        try:
            return (await self._stub.SaveClear(request, timeout=seconds)).saved
        except grpc.aio.AioRpcError as error:
            raise _failure("SaveClear", error) from error

    async def disconnected(self) -> None:
        """Wait until the connection is lost."""
        while (state := self._channel.get_state()) is grpc.ChannelConnectivity.READY:
            await self._channel.wait_for_state_change(state)


_UNREACHABLE_CODES = frozenset(
    {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED}
)


def _failure(call: str, error: grpc.aio.AioRpcError) -> DataplaneError:
    code = error.code()
    text = f"{call}: {code.name.lower()}: {error.details()}"
    return DataplaneError(text, refused=code not in _UNREACHABLE_CODES)
