"""Subprocess timeouts, output limits and cleanup."""

from __future__ import annotations

import asyncio
import os
import signal
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from controlplane.base import bounded_command
from controlplane.base.bounded_command import (
    MAX_REPORTED_CHARS,
    CommandError,
    bounded_process,
    last_lines,
    last_output,
    run_bounded,
)
from tests.support.waiting import eventually


async def test_escaped_child_leaks_no_descriptor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounded_command, "REAP_SECONDS", 0.1)
    script = f"setsid sh -c 'echo $$ > {tmp_path}/pid; exec sleep 60' & wait"
    before = psutil.Process().num_fds()
    with pytest.raises(CommandError, match=r"sh gave no answer within 1 s"):
        await run_bounded(["/bin/sh", "-c", script], 1, 1000)
    try:
        await eventually(lambda: psutil.Process().num_fds() <= before, "its pipes are closed")
    finally:
        with suppress(ProcessLookupError, FileNotFoundError, ValueError):  # It may have started too late.
            os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)


async def test_command_that_is_cancelled_during_its_start_is_reaped_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    earlier = set(psutil.Process().children())
    command = asyncio.create_task(run_bounded(["/bin/sleep", "60"], 60, 1000))
    # Check after each iteration of the loop, because a slower poll would miss the start.
    async with asyncio.timeout(60):
        while not (started := set(psutil.Process().children()) - earlier):  # noqa: ASYNC110
            await asyncio.sleep(0)
    command.cancel()
    # The command exits before the loop runs again, as a short one does on a busy host.
    [child] = started
    child.kill()
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)  # noqa: ASYNC222 - the loop must not run
    with pytest.raises(asyncio.CancelledError):
        await command
    assert set(psutil.Process().children()) <= earlier
    assert not caplog.records


async def test_double_cancellation_closes_pipes(tmp_path: Path) -> None:
    """The second cancellation arrives while the killed child is being reaped."""
    started: list[asyncio.subprocess.Process] = []
    script = f"setsid sh -c 'echo $$ > {tmp_path}/pid; exec sleep 60' & wait"

    async def run() -> None:
        async with bounded_process(["/bin/sh", "-c", script], 60) as process:
            started.append(process)
            await process.wait()

    command = asyncio.create_task(run())
    pid_file = tmp_path / "pid"
    await eventually(
        lambda: pid_file.exists() and pid_file.read_text().strip() != "" and started != [], "it runs"
    )
    try:
        command.cancel()
        await asyncio.sleep(0)
        command.cancel()
        await asyncio.gather(command, return_exceptions=True)
        assert started[0]._transport.is_closing()  # type: ignore[attr-defined]
    finally:
        os.kill(int(pid_file.read_text()), signal.SIGKILL)


async def test_last_lines_reports_progress() -> None:
    reported: list[str] = []
    script = "echo one; head -c 1200000 /dev/zero | tr '\\0' x; echo; echo; echo two >&2; echo three"
    async with bounded_process(["/bin/sh", "-c", script], 30, merged=True) as process:
        assert await last_lines(process, 2, reported.append) == ["two", "three"]
        assert await process.wait() == 0
    assert [reported[0], *reported[-2:]] == ["one", "two", "three"]
    assert max(map(len, reported)) <= MAX_REPORTED_CHARS


async def test_last_output_keeps_the_tail() -> None:
    script = "head -c 300000 /dev/zero | tr '\\0' x; printf end"
    async with bounded_process(["/bin/sh", "-c", script], 30, merged=True) as process:
        assert await last_output(process, 10) == b"xxxxxxxend"


async def test_start_error_uses_display_name() -> None:
    with pytest.raises(CommandError, match=r"^pip install can't be run: "):
        async with bounded_process(["/nowhere/x"], 1, display_name="pip install"):
            raise AssertionError("the block must not run")
