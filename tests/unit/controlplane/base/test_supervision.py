"""The stop of a supervised process."""

from __future__ import annotations

import asyncio
import signal

import pytest

from controlplane.base import supervision
from controlplane.base.tasks import cancel_and_wait


class SlowToStop(supervision.Supervised):
    """A process that ignores SIGTERM. If it is live, it exits after the third probe."""

    def __init__(self, *, passes_probe: bool) -> None:
        super().__init__(600, 1, (signal.SIGTERM, signal.SIGKILL))
        self.stop_seconds = 600
        self.started = asyncio.Event()
        self._passes_probe = passes_probe
        self._probes = 0

    async def is_live(self) -> bool:
        self._probes += 1
        if self._probes == 3:
            self.send_signal(signal.SIGUSR1)
        return self._passes_probe

    async def _run(self) -> None:
        script = "trap '' TERM; echo; exec sleep 600"
        process = await asyncio.create_subprocess_exec("sh", "-c", script, stdout=asyncio.subprocess.PIPE)
        assert process.stdout is not None
        await process.stdout.readline()
        self.started.set()
        await self._wait_exit(process, process.stdout.read())

    async def _back_off(self, seconds: float) -> None:
        raise AssertionError("the process has exited")


@pytest.mark.parametrize(("passes_probe", "ended_by"), [(True, signal.SIGUSR1), (False, signal.SIGKILL)])
async def test_only_a_live_process_gets_more_time_to_stop(
    monkeypatch: pytest.MonkeyPatch, passes_probe: bool, ended_by: int
) -> None:
    monkeypatch.setattr(supervision, "STOP_SECONDS", 0.01)
    child = SlowToStop(passes_probe=passes_probe)
    task = asyncio.create_task(child.keep_running())
    await child.started.wait()
    await cancel_and_wait(task)
    assert child.returncode == -ended_by
