"""A fault of the control loop costs the server neither its dataplane nor its plan."""

import asyncio
import os
from pathlib import Path

import pytest

from controlplane.base.tasks import cancel_and_wait
from controlplane.gateway.control import ControlLoop, FixedCards
from controlplane.gateway.server_paths import ServerPaths
from controlplane.model.plan import GatewayPlan
from controlplane.server.account import prepare_directories
from controlplane.server.budget import plan_budget, this_machine
from controlplane.server.gateway import Gateway
from controlplane.server.settings import ANY_CARD
from controlplane.server.validation import host_defaults
from tests.support.akv_command import START_TIMEOUT
from tests.support.waiting import eventually


@pytest.mark.parametrize(("fault", "reason"), [("crash", "KeyError('bug')"), ("stall", "stopped responding")])
async def test_failed_loop_is_restarted(
    short_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, reason: str
) -> None:
    loops: list[ControlLoop] = []

    class FailsOnce(FixedCards):
        async def run(self, served: GatewayPlan | None) -> None:
            loops.append(self._loop)
            if len(loops) == 1 and fault == "crash":
                raise KeyError("bug")
            await super().run(served)

    paths = ServerPaths.inside(short_path)
    prepare_directories(paths, None)
    settings = host_defaults(paths, os.getegid(), plan_budget(this_machine(), []))
    gateway = Gateway(paths.gateway_config, settings | {"storage_devices": [ANY_CARD]}, FailsOnce)
    tasks = [asyncio.create_task(part.keep_running()) for part in gateway.parts]
    try:
        if fault == "stall":
            await eventually(lambda: len(loops) == 1, "the first loop runs", START_TIMEOUT)
            with monkeypatch.context() as patch:
                patch.setattr(gateway.control, "_hang_seconds", 0)
                assert await gateway.control.is_live()
            loops[0].watchdog.feed("a task", 0)
        await eventually(lambda: len(loops) == 2 and loops[1].pusher.in_sync, "the next loop", START_TIMEOUT)
        assert gateway.control.last_failure == reason
        assert gateway.dataplane.last_failure is None
        assert [card.serial for card in gateway.plan.cards] == [ANY_CARD["serial"]]
    finally:
        await cancel_and_wait(*tasks)
        await gateway.close()
