"""DataplaneService, through which akv-control applies plans and reads the status (see dataplane.proto)."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import asdict

import grpc

from akv.v1 import cache_pb2, dataplane_pb2, dataplane_pb2_grpc, plan_pb2
from controlplane.base.logging import LogRateLimiter, get_logger
from controlplane.base.version import package_commit, package_version
from controlplane.model.compatibility import refusal_between
from controlplane.model.namespace_names import Clear
from dataplane._native import (
    CARD_METRIC_HELP,
    COUNTER_NAMES,
    LATENCY_BOUNDS,
    CardView,
    Dataplane,
    LatencySnapshot,
    PathView,
)
from dataplane.engine_history import EngineHistory
from dataplane.fingerprints import parse_announcements
from dataplane.generations import GenerationStore
from dataplane.namespace_status import add_namespace_counters
from dataplane.plans import (
    StalePlanError,
    change_between,
    check_order,
    check_plan,
    native_slots,
)

log = get_logger("dataplane")

# Backend names in the startup log line.
BACKEND_NAMES = {"kv-nvme": "NVMeTcpBackend", "kv-spdk": "NVMeSpdkBackend"}

LONG_POLL_SECONDS = 30.0

_Context = grpc.aio.ServicerContext[object, object]


class DataplaneServicer(dataplane_pb2_grpc.DataplaneServiceServicer):
    """Applies plans to the native dataplane, one at a time and off the event loop.

    Cancelling an RPC does not stop its plan from being applied. `_plan` is the last plan that was passed to
    the native dataplane, and `_settled` is true once every worker has confirmed that plan.

    Args:
        dataplane: Receives the cards of each plan.
        generations: Receives the generations of each plan.
        history: The engines that have stored blocks, for the status.
        backend: The value of `storage_backend`.
        host_uuid: The NVMe host identifier, for the status.
        reload_failed: Returns True if the last reload of the configuration failed.
        check_paths: Called with each valid plan before the plan is applied.
        capacity: The gateway's workers, cores and link speed, for the status.
        memory_tier_off_reason: The reason why the memory tier is off, for the status.
    """

    def __init__(  # noqa: PLR0913
        self,
        dataplane: Dataplane,
        generations: GenerationStore,
        history: EngineHistory,
        backend: str,
        host_uuid: str,
        reload_failed: Callable[[], bool],
        check_paths: Callable[[plan_pb2.Plan], None],
        capacity: cache_pb2.GatewayCapacity,
        *,
        memory_tier_off_reason: str | None = None,
    ) -> None:
        self._dataplane = dataplane
        self._generations = generations
        self._history = history
        self._backend = backend
        self._reload_failed = reload_failed
        self._check_paths = check_paths
        self._capacity = capacity
        self._memory_tier_off_reason = memory_tier_off_reason
        self._version = package_version()
        self._started = time.time()
        self._plan: plan_pb2.Plan | None = None
        self._settled = True
        self._applying: asyncio.Task[bool] | None = None
        self._host_uuid = host_uuid
        self._refusal_log = LogRateLimiter()

    async def close(self) -> None:
        """Wait for a plan that is being applied. Call this after the server has stopped."""
        if self._applying is not None:
            await asyncio.wait({self._applying})

    async def ApplyPlan(
        self, request: dataplane_pb2.ApplyPlanRequest, context: _Context
    ) -> dataplane_pb2.ApplyPlanResponse:
        """Apply a plan, or fail with INVALID_ARGUMENT, FAILED_PRECONDITION or UNAVAILABLE."""
        await self._check_release(request.release, context)
        if not request.HasField("plan"):
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "plan: is missing")
        while self._applying is not None:
            await asyncio.wait({self._applying})
        self._applying = asyncio.create_task(
            self._apply(request.plan, allow_cluster_change=request.allow_cluster_change)
        )
        self._applying.add_done_callback(self._applied)
        try:
            changed = await asyncio.shield(self._applying)
        except StalePlanError as error:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, str(error))
        except ValueError as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        except RuntimeError as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))
        return dataplane_pb2.ApplyPlanResponse(changed=changed)

    async def GetPlan(
        self, request: dataplane_pb2.GetPlanRequest, context: _Context
    ) -> dataplane_pb2.GetPlanResponse:
        await self._check_release(request.release, context)
        return dataplane_pb2.GetPlanResponse(plan=self._plan, unsettled=not self._settled)

    async def GetStatus(
        self, request: dataplane_pb2.GetStatusRequest, context: _Context
    ) -> dataplane_pb2.GetStatusResponse:
        cards = await asyncio.to_thread(self._dataplane.status)
        counters = self._dataplane.counters()
        states = self._dataplane.namespaces.status()
        response = dataplane_pb2.GetStatusResponse(
            cards=map(_card_status, cards),
            card_metric_help=CARD_METRIC_HELP,
            counters=counters,
            gauge_names=sorted(counters.keys() - COUNTER_NAMES),
            latency=map(_histogram, self._dataplane.latency()),
            delivered_bytes=self._dataplane.delivered_bytes(),
            worker_stall_seconds=self._dataplane.heartbeat(),
            reload_failed=self._reload_failed(),
            backend=self._backend,
            capacity=self._capacity,
            memory_tier=cache_pb2.MemoryTier(
                size_bytes=counters.get("memory_tier_limit_bytes", 0),
                used_bytes=counters.get("memory_tier_bytes", 0),
                backlog_bytes=counters.get("backlog_bytes", 0),
                off_reason=self._memory_tier_off_reason or "",
                max_age_seconds=self._dataplane.max_age,
                oldest_block_seconds=self._dataplane.memory_tier_oldest_age(),
            ),
            namespace_states=[
                dataplane_pb2.NamespaceState(
                    name=state.name, generation=state.generation, sessions=state.sessions
                )
                for state in states
            ],
            announcements=parse_announcements({state.name: state.announcements for state in states}),
            model_uses=[cache_pb2.ModelUse(**asdict(use)) for use in self._history.model_uses()],
            draining_serials=self._draining_serials(),
            host_uuid=self._host_uuid,
            version=self._version,
            commit=package_commit(),
            refusals=[
                f"namespace {client.namespace!r:.140}: {client.reason}"
                for client in self._dataplane.incompatible_clients()
            ],
            start_time_seconds=self._started,
            plan_sequence=self._plan.sequence if self._plan is not None and self._settled else 0,
        )
        if (value := self._dataplane.oversized_value()) is not None:
            response.oversized_value.namespace = value.namespace
            response.oversized_value.value_bytes = value.value_bytes
            response.oversized_value.max_value_size = value.max_value_size
        add_namespace_counters(response, self._dataplane)
        return response

    async def SyncClears(
        self, request: dataplane_pb2.SyncClearsRequest, context: _Context
    ) -> dataplane_pb2.SyncClearsResponse:
        if request.recorded:
            await asyncio.shield(self._generations.acknowledge(dict(request.recorded), request.revision))
        unrecorded = await self._generations.unrecorded_clears(min(LONG_POLL_SECONDS, request.wait_seconds))
        return dataplane_pb2.SyncClearsResponse(unrecorded=unrecorded)

    async def ListClears(
        self, request: dataplane_pb2.ListClearsRequest, context: _Context
    ) -> dataplane_pb2.ListClearsResponse:
        return dataplane_pb2.ListClearsResponse(namespaces=self._generations.list_clears())

    async def MergeClears(
        self, request: dataplane_pb2.MergeClearsRequest, context: _Context
    ) -> dataplane_pb2.MergeClearsResponse:
        offered = {clear.name: Clear(clear.time, clear.nonce) for clear in request.clears}
        table = await asyncio.shield(self._generations.merge(offered))
        response = dataplane_pb2.MergeClearsResponse(lost=table.lost)
        for name, clear in table.clears.items():
            response.clears.add(name=name, time=clear.time, nonce=clear.nonce, own=name in table.own)
        return response

    async def SaveClear(
        self, request: dataplane_pb2.SaveClearRequest, context: _Context
    ) -> dataplane_pb2.SaveClearResponse:
        return dataplane_pb2.SaveClearResponse(saved=await self._generations.clear(request.name))

    async def _check_release(self, release: str, context: _Context) -> None:
        """Abort the RPC if the caller's release is incompatible. The current plan stays in effect."""
        if refusal := refusal_between(("akv-control", release), ("akv-dataplane", self._version)):
            if self._refusal_log.admit(refusal) is not None:
                log.error("Control process refused", reason=refusal)
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, refusal)

    def _draining_serials(self) -> list[str]:
        if self._plan is None or not self._settled:
            return []
        return [slot.card.serial for slot in self._plan.slots if slot.draining]

    def _applied(self, task: asyncio.Task[bool]) -> None:
        self._applying = None
        # If the RPC was cancelled, nothing awaits the task. Retrieve the exception, which `_apply` has
        # already logged, so that asyncio does not log it again.
        if not task.cancelled():
            task.exception()

    async def _apply(self, plan: plan_pb2.Plan, *, allow_cluster_change: bool) -> bool:
        before = self._plan
        settled = self._settled
        try:
            check_plan(plan)
            if not check_order(plan, before, allow_cluster_change=allow_cluster_change) and settled:
                return False
            slots = native_slots(plan)
            self._check_paths(plan)
            if before is None:
                name = BACKEND_NAMES[self._backend]
                log.info(f"Initializing {name} with {len(plan.slots)} storage devices")
            self._plan = plan
            self._settled = False
            # Apply the generations before the cards. Otherwise, a starting gateway could use an outdated
            # generation and serve cleared blocks.
            if plan.HasField("generations"):
                await self._generations.apply(plan.cluster_uuid, plan.generations)
            await asyncio.to_thread(
                self._dataplane.apply_plan,
                cluster_uuid=plan.cluster_uuid,
                sequence=plan.sequence,
                num_dbs=plan.num_dbs,
                fingerprint=plan.fingerprint,
                slots=slots,
            )
        except ValueError as error:
            self._plan = before
            self._settled = settled
            log.warning("Plan refused", error=str(error), sequence=plan.sequence)
            raise
        except Exception as error:
            # Log every failure here: the plan may be partly applied and the RPC already cancelled.
            log.warning("Plan not served by all workers", error=str(error), sequence=plan.sequence)
            raise
        self._settled = True
        self._report(before, plan)
        return True

    def _report(self, before: plan_pb2.Plan | None, plan: plan_pb2.Plan) -> None:
        change = change_between(before, plan)
        log.info(
            "Plan served",
            fingerprint=plan.fingerprint,
            sequence=plan.sequence,
            cluster_uuid=plan.cluster_uuid,
            cards=len(plan.slots),
            routable=sum(entry.routable for entry in plan.slots),
            added=change.added,
            removed=change.removed,
            now_routable=change.now_routable,
            now_unroutable=change.now_unroutable,
        )


def _card_status(card: CardView) -> dataplane_pb2.CardStatus:
    return dataplane_pb2.CardStatus(
        serial=card.serial,
        slot=card.slot,
        state=card.state,
        active=card.active,
        last_error=card.last_error,
        path=card.path,
        paths=map(_path_status, card.paths),
        fault=card.fault,
        local_reads=card.local_reads,
        metrics=card.metrics,
        lookup_latency=card.lookup_latency,
    )


def _path_status(path: PathView) -> dataplane_pb2.PathStatus:
    return dataplane_pb2.PathStatus(
        address=path.address,
        state=path.state,
        in_use=path.in_use,
        protection=path.protection,
        fault=path.fault,
        last_error=path.last_error,
        reconnects=path.reconnects,
        read_bytes=path.read_bytes,
        written_bytes=path.written_bytes,
    )


def _histogram(latency: LatencySnapshot) -> dataplane_pb2.LatencyHistogram:
    return dataplane_pb2.LatencyHistogram(
        operation=latency.operation,
        bounds=LATENCY_BOUNDS,
        counts=latency.counts,
        sum_seconds=latency.sum_seconds,
    )
