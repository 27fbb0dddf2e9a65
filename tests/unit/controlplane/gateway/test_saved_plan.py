"""The plan file in `state_dir`."""

import asyncio
import json
from pathlib import Path

from controlplane.gateway.saved_plan import PLAN_FILE, SavedPlan
from tests.support.gateway_plans import make_plan
from tests.support.procs import wait_until


async def test_plan_is_restored_unless_the_file_is_damaged(tmp_path: Path) -> None:
    plan, saved, file = make_plan("A", "B"), SavedPlan(tmp_path), tmp_path / PLAN_FILE
    assert saved.load() is None
    writer = asyncio.create_task(saved.run())
    saved.save(plan)
    await asyncio.to_thread(wait_until, file.exists, "the plan is written")
    writer.cancel()
    text = file.read_text()

    file.write_text(json.dumps(json.loads(text) | {"from_a_newer_version": 1}))
    assert saved.load() == plan
    for damaged in ("", "{}", "[1]", text[:-9], text.replace('"A"', '"C"'), text.replace("128", "-1")):
        file.write_text(damaged)
        assert saved.load() is None
