"""Connects vLLM and the connector to a simulation. Nothing else here uses a private name of the connector.

This module replaces the clock, the client, the threads that run tasks and copies, the batch sizes, and the
notifications of weight updates. The rule that chooses between loading and recomputing runs unchanged.
"""

from __future__ import annotations

import importlib
import sys
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence
from concurrent import futures
from concurrent.futures import Future
from functools import partial, partialmethod
from typing import Any
from unittest.mock import patch

from akv_client.connector_options import ConnectorOptions
from akv_client.transfer import block_store, tasks
from akv_client.vllm import model_identity
from akv_client.vllm.staging import copier
from akv_client.vllm.weights import model, update_calls
from typing_extensions import override
from vllm.distributed import parallel_state
from vllm.distributed.kv_transfer import kv_transfer_state

from bench.agents.client import SimulatedClient
from bench.agents.clock import Alarm, Clock
from bench.vllm.emulated import platform
from bench.vllm.emulated.batches import scale_batches
from bench.vllm.emulated.copier import EmulatedCopier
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


def install(clock: Clock, connect: Callable[[], SimulatedClient], scale: float, gpus: int) -> None:
    """Run the rest of this process in virtual time, and let its connectors use the simulated cards.

    Args:
        connect: Creates a client for the engine that is starting.
        scale: Real bytes per emulated byte.
        gpus: The number of GPUs that one worker represents.
    """
    _install_clock(clock)
    patch.object(ConnectorOptions, "connect", lambda *_: connect()).start()
    patch.object(block_store, "TaskLoop", lambda client: _TaskLoop(clock, client)).start()
    # Skip the search of the installed packages, which takes a second and cannot find the emulated model.
    patch.object(model_identity, "packages_distributions", dict).start()
    # The simulated cards store no values, so they cannot store the record of a model checkpoint. All engines
    # use the same checkpoint, so a constant identifies it.
    patch.object(model, "identify_checkpoint", lambda *_: bytes(32)).start()
    # The connector watches the weights of its whole process. An engine's start would look like an update to
    # the earlier engines, which would then change their fingerprint and share no blocks with the new engine.
    patch.object(update_calls, "_publish", lambda _event: None).start()
    patch.object(EmulatedCopier, "copy", partialmethod(_copy, clock, {})).start()
    platform.install()  # This call also patches `record_fence`, so it must precede the patch below.
    patch.object(copier, "record_fence", lambda _: _future_at(clock, Device.current.compute.ends_at)).start()
    scale_batches(scale, gpus)


def divide_loads() -> None:
    """Enable broadcasts, although a single worker stands in for all GPUs of a simulated engine."""
    patch("akv_client.vllm.worker.can_broadcast", return_value=True).start()


def _copy(
    self: EmulatedCopier,
    clock: Clock,
    busy_until: dict[EmulatedCopier, float],
    _group: int,
    _blocks: Sequence[int],
    host: list[memoryview],
) -> Future[None]:
    """Simulate a copy's duration without moving bytes. The copies of one copier are serialized."""
    starts_at = max(clock.now, busy_until.get(self, 0))
    busy_until[self] = starts_at + sum(map(len, host)) / self.gpu.copy_bytes_per_second
    return _future_at(clock, busy_until[self])


def _future_at(clock: Clock, moment: float) -> Future[None]:
    result: Future[None] = Future()
    clock.call_later(max(0, moment - clock.now), partial(result.set_result, None))
    return result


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
