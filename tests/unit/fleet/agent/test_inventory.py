"""Isolation of inventory collectors."""

from __future__ import annotations

import asyncio
import threading

import pytest

from controlplane.fleet.agent import inventory
from controlplane.fleet.agent.inventory import Collector, Sampler
from tests.support.waiting import eventually


async def test_hung_collector_does_not_block_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inventory, "STUCK_SECONDS", 0.1)
    release = threading.Event()
    problems: dict[str, str | None] = {}
    values: list[int] = []

    def fails() -> int:
        raise OSError("no such device")

    sampler = Sampler(
        [
            Collector("hangs", release.wait, lambda value: values.append(-1), 0.01),
            Collector("works", lambda: 1, values.append, 0.01),
            Collector("fails", fails, values.append, 0.01),
        ],
        problems.__setitem__,
    )
    task = asyncio.create_task(sampler.run())
    try:
        await sampler.wait_first_samples(0.2)
        await eventually(lambda: len(values) > 5, "the other collector runs")
        assert "no response" in str(problems["hangs"])
        # Any collector counts as stuck for a moment if its thread is scheduled late.
        await eventually(lambda: "no such device" in str(problems["fails"]), "the failure is reported")
        await eventually(lambda: problems["works"] is None, "the other collector has no problem")
        release.set()
        await eventually(lambda: -1 in values and problems["hangs"] is None, "the hung collector recovers")
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
