"""Runs vLLM and the connector on a simulation's clock and cards. This module works with every vLLM release.

It replaces the clock, the client, the thread that runs tasks, and the notifications of weight updates.
"""

from __future__ import annotations

import importlib
import sys
import time
from collections import deque
from collections.abc import Callable, Collection
from concurrent import futures
from concurrent.futures import Future
from functools import partial
from typing import Any
from unittest.mock import patch

from akv_client.connector_options import ConnectorOptions
from akv_client.transfer import block_store, tasks
from akv_client.vllm import worker
from akv_client.vllm.weights import model, update_calls
from typing_extensions import override
from vllm.distributed import parallel_state
from vllm.distributed.kv_transfer import kv_transfer_state

from bench.agents.client import SimulatedClient
from bench.agents.clock import Alarm, Clock
from bench.vllm.emulated.device import Device

# The globals that `Worker.running` sets. Other engines overwrite them while a worker sleeps, so `_wait` saves
# and restores them.
_WORKER_GLOBALS = (
    (Device, "current"),
    (kv_transfer_state, "_KV_CONNECTOR_AGENT"),
    *((parallel_state, group) for group in ("_WORLD", "_TP", "_PP", "_PCP")),
)
# Modules that wait for real threads to hash files, and therefore cannot wait in virtual time.
_REAL_TIME_MODULES = ("akv_client.identity", "akv_client.vllm.weights")


def install(clock: Clock, connect: Callable[[], SimulatedClient]) -> None:
    """Run the rest of this process in virtual time. `connect` creates the client of each connector."""
    _install_clock(clock)
    patch.object(ConnectorOptions, "connect", lambda *_: connect()).start()
    patch.object(block_store, "TaskLoop", lambda client: _TaskLoop(clock, client)).start()
    # All engines of a simulation run the same code, so they need not hash it.
    patch.object(worker, "describe_code", lambda _config: {}).start()
    # The simulated cards store no values, so they cannot store the record of a model checkpoint. All engines
    # use the same checkpoint, so a constant identifies it.
    patch.object(model, "identify_checkpoint", lambda *_: bytes(32)).start()
    # The connector watches the weights of its whole process. An engine's start would look like an update to
    # the earlier engines, which would then change their fingerprint and share no blocks with the new engine.
    patch.object(update_calls, "_publish", lambda _event: None).start()


def _install_clock(clock: Clock) -> None:
    def now() -> float:
        return clock.now

    patch.multiple(
        time, monotonic=now, time=now, thread_time=lambda: 0.0, sleep=partial(_sleep, clock)
    ).start()
    importlib.import_module("akv_client.vllm.connector")  # The loop patches only modules that are loaded.
    for name, module in list(sys.modules.items()):
        is_simulated = name.startswith("akv_client.") and not name.startswith(_REAL_TIME_MODULES)
        if is_simulated and getattr(module, "wait", None) is futures.wait:
            patch.object(module, "wait", partial(_wait_for_futures, clock)).start()


def _sleep(clock: Clock, seconds: float) -> None:
    if seconds > 0:
        _wait(clock, Alarm(clock), seconds)


def _wait_for_futures(clock: Clock, pending: Collection[Future[Any]], timeout: float | None = None) -> object:
    alarm = Alarm(clock)

    def ring_if_done(_: object) -> None:
        if all(future.done() for future in pending):
            alarm.ring()

    if not all(future.done() for future in pending):
        for future in pending:
            future.add_done_callback(ring_if_done)
        _wait(clock, alarm, timeout)
    return futures.wait(pending, timeout=0)


def _wait(clock: Clock, alarm: Alarm, timeout: float | None) -> None:
    saved = [getattr(owner, name, None) for owner, name in _WORKER_GLOBALS]
    clock.wait(alarm, timeout)
    for (owner, name), value in zip(_WORKER_GLOBALS, saved, strict=True):
        setattr(owner, name, value)


class _TaskLoop(tasks.TaskLoop):
    """Runs the tasks in the clock's events instead of a thread."""

    def __init__(self, clock: Clock, client: SimulatedClient) -> None:
        self._clock = clock
        self._ready = deque()
        self._waiting = {}
        self._is_running = False
        client.on_completion = self._run

    @override
    def _enqueue(self, entry: tasks._Entry) -> None:
        self._ready.append(entry)
        if not self._is_running:
            self._clock.call_later(0, self._run)

    @override
    def _run(self) -> None:
        self._is_running = True
        self._run_ready_tasks()
        self._is_running = False
