"""Helpers for tests of plan delivery."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from controlplane.gateway.pusher import PlanPusher
from controlplane.model.plan import GatewayPlan, PlannedCard

UUID = "8a7c1c1e-5a38-4cbd-8a70-000000000001"


def make_plan(*serials: str, cluster: str = UUID) -> GatewayPlan:
    """Build a plan with routable cards in consecutive slots."""
    cards = (PlannedCard(slot, serial, f"nqn.{serial}", "", ()) for slot, serial in enumerate(serials))
    return GatewayPlan(cluster, 128, tuple(cards))


@asynccontextmanager
async def running(pusher: PlanPusher) -> AsyncIterator[None]:
    """Run the pusher for the duration of the block."""
    task = asyncio.create_task(pusher.run())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
