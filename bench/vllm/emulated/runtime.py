"""The device runtime through which vLLM's own CPU tier uses an emulated GPU."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence

import numpy as np
from typing_extensions import override
from vllm.v1.kv_offload.cpu.engines.base import CopyBatch, CopyEngine, CopyStream
from vllm.v1.kv_offload.cpu.platforms.base import DeviceRuntime, RuntimeCapabilities

from bench.vllm.emulated.device import Device, Operation


class EmulatedStream(CopyStream):
    def __init__(self, device: Device) -> None:
        self._device = device
        self._waits: list[Operation] = []
        self._copy = Operation()
        self._seconds = 0.0

    @override
    def wait_for_compute(self) -> None:
        self._waits.append(self._device.compute)

    @override
    def make_compute_wait(self) -> None:
        self._device.make_compute_wait(self._copy)

    @override
    def wait_for(self, previous: CopyStream) -> None:
        assert isinstance(previous, EmulatedStream)
        self._waits.append(previous._copy)

    @override
    def submit(self, batch: CopyBatch, num_ops: int) -> None:
        # The slices are views, so reusing the batch too early corrupts the copy, as it can on a GPU.
        sources = batch.src_ptrs[:num_ops]
        targets = batch.dst_ptrs[:num_ops]
        sizes = batch.sizes[:num_ops]

        def copy() -> None:
            for target, source, size in zip(targets.tolist(), sources.tolist(), sizes.tolist(), strict=True):
                ctypes.memmove(target, source, size)

        self._seconds = int(sizes.sum()) / self._device.gpu.copy_bytes_per_second
        self._copy = self._device.start_copy(copy, [self._copy, *self._waits], self._seconds)
        self._waits.clear()

    @override
    def abort(self) -> None:
        self._waits.clear()

    @override
    def done(self) -> bool:
        if not self._copy.done:
            self._device.poll()
        return self._copy.done

    @override
    def synchronize(self) -> None:
        self._copy.wait()

    @override
    def elapsed_seconds(self) -> float | None:
        return self._seconds


class EmulatedCopyEngine(CopyEngine):
    def __init__(self, device: Device, device_to_cpu: bool) -> None:
        self._device = device
        self.device_to_cpu = device_to_cpu

    @override
    def new_stream(self) -> CopyStream:
        return EmulatedStream(self._device)

    @override
    def new_batch(self, num_ops: int) -> CopyBatch:
        return CopyBatch(
            src_ptrs=np.empty(num_ops, np.uint64),
            dst_ptrs=np.empty(num_ops, np.uint64),
            sizes=np.empty(num_ops, np.int64),
        )


class EmulatedRuntime(DeviceRuntime):
    capabilities = RuntimeCapabilities(cpu_offload=True, shared_region=True)

    @override
    def create_copy_engine(
        self, *, device_to_cpu: bool, host_memory_is_pinned: bool, page_sizes: Sequence[int]
    ) -> CopyEngine:
        return EmulatedCopyEngine(Device.current, device_to_cpu)

    @override
    def register_host(self, ptr: int, num_bytes: int) -> bool:
        return True

    @override
    def unregister_host(self, ptr: int) -> None: ...
