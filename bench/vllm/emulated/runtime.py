"""The device runtime through which vLLM's copy worker uses an emulated GPU."""

from __future__ import annotations

import ctypes
import threading
from collections.abc import Sequence

import numpy as np
from typing_extensions import override
from vllm.v1.kv_offload.cpu.engines.base import CopyBatch, CopyEngine, CopyStream
from vllm.v1.kv_offload.cpu.platforms.base import DeviceRuntime, RuntimeCapabilities

from bench.vllm.emulated.device import Device, Operation
from bench.vllm.emulated.pinned import PinningError


class _ThreadState(threading.local):
    """Per-thread settings, which a background thread must make before it registers memory."""

    device: Device | None = None
    relaxes_capture = False


_thread = _ThreadState()


def set_device_index(rank: int) -> None:
    """Choose the calling thread's device, as `torch.accelerator` does."""
    _thread.device = Device.by_rank[rank]


class EmulatedStream(CopyStream):
    def __init__(self, device: Device, device_to_cpu: bool, needs_pinned: bool) -> None:
        self._needs_pinned = needs_pinned
        self._device = device
        self._device_to_cpu = device_to_cpu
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
        # These are views, so reusing the batch too early corrupts the copy, as it can on a GPU.
        sources = batch.src_ptrs[:num_ops]
        targets = batch.dst_ptrs[:num_ops]
        sizes = batch.sizes[:num_ops]

        def copy() -> None:
            for target, source, size in zip(targets.tolist(), sources.tolist(), sizes.tolist(), strict=True):
                ctypes.memmove(target, source, size)

        host = (targets if self._device_to_cpu else sources).astype(np.int64)
        pinned = self._device.pinned.count_pinned(host, sizes.astype(np.int64))
        self._device.stats.pinned_copies += pinned
        self._device.stats.pageable_copies += num_ops - pinned
        if self._needs_pinned and pinned < num_ops:
            raise PinningError("a kernel reads host memory that is not registered")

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
    def __init__(self, device: Device, device_to_cpu: bool, host_is_pinned: bool) -> None:
        # From pinned memory, vLLM may load with a kernel instead of DMA.
        self._needs_pinned = host_is_pinned and not device_to_cpu
        self._device = device
        self.device_to_cpu = device_to_cpu

    @override
    def new_stream(self) -> CopyStream:
        return EmulatedStream(self._device, self.device_to_cpu, self._needs_pinned)

    @override
    def new_batch(self, num_ops: int) -> CopyBatch:
        return CopyBatch(
            src_ptrs=np.empty(num_ops, np.uint64),
            dst_ptrs=np.empty(num_ops, np.uint64),
            sizes=np.empty(num_ops, np.int64),
        )


class EmulatedRuntime(DeviceRuntime):
    capabilities = RuntimeCapabilities(cpu_offload=True, shared_region=True, async_init=True)

    @override
    def create_copy_engine(
        self, *, device_to_cpu: bool, host_memory_is_pinned: bool, page_sizes: Sequence[int]
    ) -> CopyEngine:
        return EmulatedCopyEngine(Device.current, device_to_cpu, host_memory_is_pinned)

    @override
    def relax_stream_capture(self) -> None:
        _thread.relaxes_capture = True

    @override
    def register_host(self, ptr: int, num_bytes: int) -> bool:
        if threading.current_thread() is threading.main_thread():
            return Device.current.pinned.add(ptr, num_bytes)
        if _thread.device is None or not _thread.relaxes_capture:
            raise PinningError("this thread would use the first GPU, or break the capture of a graph")
        return _thread.device.pinned.add(ptr, num_bytes)

    @override
    def unregister_host(self, ptr: int) -> None:
        Device.current.pinned.remove(ptr)
