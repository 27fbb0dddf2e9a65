"""Faults of a gateway process."""

from __future__ import annotations

from contextlib import suppress

import psutil

from tests.support.k8s.commands import TIMEOUT, wait_for
from tests.support.k8s.release import Pod
from tests.support.procs import wait_until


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
    wait_recovered(pod)


def stop_during_start(pod: Pod, container: str) -> psutil.Process:
    """Kill the process, then stop and return its replacement, which is still importing modules."""
    supervisor = pod.gateway.first_process(container)
    [old] = supervisor.children()
    old.kill()
    [new] = wait_until(lambda: set(supervisor.children()) - {old}, f"{container} restarts", TIMEOUT)
    new.suspend()
    return new


def wait_recovered(pod: Pod) -> None:
    _wait_running(pod)
    pod.wait_hit(pod.store_prompt())


def _wait_running(pod: Pod) -> None:
    def in_sync() -> bool:
        with suppress(ConnectionError):
            return pod.metric("xkv_gateway_dataplane_up") == pod.metric("xkv_gateway_plan_in_sync") == 1
        return False

    wait_for(in_sync, "both gateway processes run")


def _wait_gone(process: psutil.Process) -> None:
    wait_for(lambda: not process.is_running(), "the supervisor has reaped the process")
