"""Orders the connector's copies against an emulated GPU's computations. The copies themselves are real."""

from __future__ import annotations

import random
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor

import torch
from akv_client.identity.background import run_in_background
from akv_client.vllm.chunks.geometry import Slice
from akv_client.vllm.staging.copier import Copier, PageView
from akv_client.vllm.staging.host_buffers import Fence

from bench.vllm.emulated.device import Device

# Converts `Gpu.copy_delay` from polls to seconds, because nothing polls the connector's copies.
_SECONDS_PER_POLL = 0.0002


def record_fence(_device: torch.device) -> Fence:
    """Return a fence that runs only the computations queued so far. Half of the fences add a random delay."""
    device = Device.current
    operation = device.compute
    can_run = device.can_run
    delay = random.choice([0, random.randint(0, device.gpu.copy_delay)]) if device.gpu.checks else 0

    def wait() -> None:
        time.sleep(delay * _SECONDS_PER_POLL)
        can_run.wait()
        operation.wait()

    return run_in_background(wait)


class EmulatedCopier:
    """A copier with the bandwidth of the emulated GPU. Half of the copies start after a random delay.

    A thread stands in for the GPU's stream, because the real copier does not wait for that stream either.
    """

    def __init__(
        self,
        views: Mapping[Slice, Sequence[PageView]],
        device: torch.device,
        scratch_bytes: int,
        *,
        depth: int,
        to_device: bool,
    ) -> None:
        self.to_device = to_device
        self._copier = Copier(views, device, scratch_bytes, depth=depth, to_device=to_device)
        self._stream = ThreadPoolExecutor(1)
        self.gpu = Device.current.gpu
        self._random = random.Random(f"{self.gpu.seed}/{Device.current.rank}/{to_device}")

    def copy(self, kv_slice: Slice, blocks: Sequence[int], host: list[memoryview]) -> Future[None]:
        return self._stream.submit(self._run, kv_slice, blocks, host)

    def _run(self, kv_slice: Slice, blocks: Sequence[int], host: list[memoryview]) -> None:
        if self.gpu.checks:
            time.sleep(
                self._random.choice([0, self._random.randint(0, self.gpu.copy_delay)]) * _SECONDS_PER_POLL
            )
            copy = self._copier.copy(kv_slice, blocks, host)
            assert copy.done
            copy.result()
        time.sleep(sum(map(len, host)) / self.gpu.copy_bytes_per_second)
