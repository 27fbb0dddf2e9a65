"""Orders the connector's copies against an emulated GPU's computations. The copies themselves are real."""

from __future__ import annotations

import random
import time
from collections.abc import Mapping, Sequence

import torch
from akv_client.identity.background import run_in_background
from akv_client.vllm.staging.copier import Copier, PageView
from akv_client.vllm.staging.host_buffers import Fence
from typing_extensions import override

from bench.vllm.emulated.device import Device

_SECONDS_PER_POLL = 0.0002  # Converts `Gpu.copy_delay`, because nothing polls these copies.


def record_fence(_device: torch.device) -> Fence:
    """Run the computations that are queued, and no later ones. Half of the fences do so late."""
    device = Device.current
    operation = device.compute
    delay = random.choice([0, random.randint(0, device.gpu.copy_delay)]) if device.gpu.checks else 0

    def wait() -> None:
        time.sleep(delay * _SECONDS_PER_POLL)
        operation.wait()

    return run_in_background(wait)


class EmulatedCopier(Copier):
    """Takes as long as a GPU's copies. Half of them run as early as they can, and the others late."""

    def __init__(
        self,
        views: Mapping[int, Sequence[PageView]],
        device: torch.device,
        scratch_bytes: int,
        *,
        to_device: bool,
    ) -> None:
        super().__init__(views, device, scratch_bytes, to_device=to_device)
        self.gpu = Device.current.gpu
        self._random = random.Random(f"{self.gpu.seed}/{Device.current.rank}/{to_device}")

    @override
    def _run(self, group: int, blocks: Sequence[int], host: memoryview) -> None:
        if self.gpu.checks:
            time.sleep(
                self._random.choice([0, self._random.randint(0, self.gpu.copy_delay)]) * _SECONDS_PER_POLL
            )
            super()._run(group, blocks, host)
        time.sleep(host.nbytes / self.gpu.copy_bytes_per_second)
