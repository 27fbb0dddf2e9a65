"""Keeps the dataplane on the latest plan across restarts of either process."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from akv.v1 import dataplane_pb2
from controlplane.base.backoff import Backoff
from controlplane.base.logging import get_logger
from controlplane.base.tasks import cancel_and_wait
from controlplane.gateway.dataplane import DataplaneClient, DataplaneError, ServedPlan
from controlplane.model.plan import FIXED_LIST, GatewayPlan

log = get_logger("plan-push")


class PlanPusher:
    """Reconciles the dataplane's plan with the desired plan.

    After each connection the pusher reads the dataplane's plan and continues from that plan's sequence
    number. A suspended dataplane keeps its connection open, so the pusher detects a suspension from failed
    status calls (see `on_status`).

    Args:
        dataplane: Client to push through.
        backoff: Delays between failed attempts.
        accepted_uuid: UUID of a cluster whose plan may replace a plan from another cluster.
        changed: Called when `in_sync` changes. A failed status call causes no callback if the pusher then
            finds that the dataplane serves the desired plan.
    """

    def __init__(
        self,
        dataplane: DataplaneClient,
        backoff: Backoff,
        accepted_uuid: str | None = None,
        changed: Callable[[], None] = lambda: None,
    ) -> None:
        self._dataplane = dataplane
        self._backoff = backoff
        self.accepted_uuid = accepted_uuid
        self._on_sync_change = changed
        self._desired: GatewayPlan | None = None
        self._served: ServedPlan | None = None
        self._sequence = 0
        self._changed = asyncio.Event()
        self._needs_recheck = False
        self._unresponsive = False
        self._notified_in_sync = False
        self._last_error: str | None = None

    @property
    def in_sync(self) -> bool:
        """True if the dataplane is responsive and serves the desired plan."""
        return self._served is not None and not self._unresponsive and self._serves_desired(self._served)

    def set_plan(self, plan: GatewayPlan) -> None:
        """Set the desired plan without waiting for it to be applied."""
        self._desired = plan
        self._changed.set()

    def on_status(self, response: dataplane_pb2.GetStatusResponse | DataplaneError) -> None:
        """Handle a GetStatus result.

        An error or an unexpected sequence number makes the pusher read the dataplane's plan again. The result
        is not used directly, because the status call may have started before the last push.
        """
        if self._served is None:
            return
        self._unresponsive = isinstance(response, DataplaneError)
        if isinstance(response, DataplaneError) or response.plan_sequence != self._served.sequence:
            self._needs_recheck = True
            self._changed.set()

    async def run(self) -> None:
        """Reconcile until cancelled."""
        while True:
            try:
                await self._sync_connection()
            except DataplaneError as error:
                self._report(error)
                await asyncio.sleep(self._backoff.next())

    async def _sync_connection(self) -> None:
        """Push plan changes until the connection is lost."""
        self._served = await self._read()
        lost = asyncio.create_task(self._dataplane.disconnected())
        lost.add_done_callback(lambda _: self._changed.set())
        try:
            while not lost.done():
                self._changed.clear()
                if self._needs_recheck:
                    self._served = await self._read()
                if self._desired is not None and not self._serves_desired(self._served):
                    await self._push(self._desired, self._served)
                self._recovered()
                self._notify()
                await self._changed.wait()
        finally:
            self._served = None
            self._notify()
            await cancel_and_wait(lost)
        log.warning("Dataplane connection lost")

    def _serves_desired(self, served: ServedPlan) -> bool:
        return served.settled and served.plan == self._desired

    async def _read(self) -> ServedPlan:
        self._needs_recheck = False  # Clear the flag first, to keep a recheck requested during the call.
        served = await self._dataplane.get_plan()
        self._unresponsive = False
        self._sequence = max(self._sequence, served.sequence)
        return served

    def _notify(self) -> None:
        # The callback triggers a status call, so notifying without a change could loop forever.
        if self.in_sync != self._notified_in_sync:
            self._notified_in_sync = self.in_sync
            self._on_sync_change()

    async def _push(self, plan: GatewayPlan, served: ServedPlan) -> None:
        self._sequence += 1
        await self._dataplane.apply_plan(plan, self._sequence, self._may_change_cluster(plan, served))
        self._served = ServedPlan(plan, self._sequence)
        log.info(
            "Plan applied",
            fingerprint=plan.fingerprint,
            sequence=self._sequence,
            cards=len(plan.cards),
            routable=len(plan.routable),
        )

    def _may_change_cluster(self, plan: GatewayPlan, served: ServedPlan) -> bool:
        """Allow a switch to `accept_cluster_uuid`, or to or from a fixed card list."""
        if plan.cluster_uuid == self.accepted_uuid:
            return True
        return FIXED_LIST in (plan.cluster_uuid, served.plan.cluster_uuid if served.plan else FIXED_LIST)

    def _report(self, error: DataplaneError) -> None:
        """Log a failure unless it repeats the previous one."""
        if str(error) == self._last_error:
            return
        self._last_error = str(error)
        fingerprint = self._desired.fingerprint if self._desired else None
        if error.refused:
            log.error("Dataplane rejected the plan", error=str(error), fingerprint=fingerprint)
        else:
            log.warning("Dataplane unreachable", error=str(error), fingerprint=fingerprint)

    def _recovered(self) -> None:
        self._backoff.reset()
        if self._last_error is not None:
            self._last_error = None
            log.info("Dataplane recovered")
