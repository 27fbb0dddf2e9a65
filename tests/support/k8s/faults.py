"""Faults of a gateway process."""

from __future__ import annotations

from contextlib import suppress

import psutil

from tests.support.k8s.commands import wait_for
from tests.support.k8s.release import Pod


def crash_loop(pod: Pod, container: str, times: int = 5) -> None:
    """Kill the process, and each replacement as soon as it appears. Then wait for the recovery."""
    for _ in range(times):
        process = pod.process(container)
        process.kill()
        _wait_gone(process)
    _wait_running(pod)


def hang(pod: Pod, container: str) -> None:
    """Stop the process, and wait until the supervisor has replaced it."""
    process = pod.process(container)
    process.suspend()
    _wait_gone(process)
    _wait_running(pod)


def _wait_running(pod: Pod) -> None:
    def in_sync() -> bool:
        with suppress(ConnectionError):
            return pod.metric("xkv_gateway_dataplane_up") == pod.metric("xkv_gateway_plan_in_sync") == 1
        return False

    wait_for(in_sync, "both gateway processes run")


def _wait_gone(process: psutil.Process) -> None:
    wait_for(lambda: not process.is_running(), "the supervisor has reaped the process")
