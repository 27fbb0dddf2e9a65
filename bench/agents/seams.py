"""Connects vLLM and the connector to a simulation. Only this module and `virtual_time` use private names.

This module replaces the threads that run copies, and the batch sizes. The rule that chooses between loading
and recomputing runs unchanged.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial, partialmethod
from unittest.mock import patch

from akv_client.vllm.staging import copier

from bench.agents import virtual_time
from bench.agents.client import SimulatedClient
from bench.agents.clock import Clock
from bench.vllm.emulated import platform
from bench.vllm.emulated.batches import scale_batches
from bench.vllm.emulated.copier import EmulatedCopier
from bench.vllm.emulated.device import Device


def install(clock: Clock, connect: Callable[[], SimulatedClient], scale: float, gpus: int) -> None:
    """Run the rest of this process in virtual time, and let its connectors use the simulated cards.

    Args:
        connect: Creates a client for the engine that is starting.
        scale: Real bytes per emulated byte.
        gpus: The number of GPUs that one worker represents.
    """
    virtual_time.install(clock, connect)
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
