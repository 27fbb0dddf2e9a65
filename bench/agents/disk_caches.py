"""vLLM's two disk caches that need no CPU tier, with simulated threads and files.

- The *disk backend* is `SimpleCPUOffloadConnector` with `"kv_offload_backend": "disk"`.
- *GPU-direct files* are the `FSOffloadingSpec` of `OffloadingConnector`.

The connectors and their schedulers' parts are the real ones. vLLM creates the classes of this module from a
configuration that can hold only plain data, so each class gets its clock and volume through `starting`.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, ClassVar

from typing_extensions import override
from vllm.distributed.kv_transfer.kv_connector.v1.simple_cpu_offload_connector import (
    SimpleCPUOffloadConnector,
)
from vllm.v1.kv_offload.base import DevicePointers, OffloadingWorker, OffloadKey, ReqContext, TransferResult
from vllm.v1.kv_offload.fs.common import FSLoadStoreSpec
from vllm.v1.kv_offload.fs.spec import FSOffloadingSpec

from bench.agents.client import LOOKUP_SECONDS
from bench.agents.clock import Clock
from bench.agents.volume import Volume
from bench.vllm.emulated.device import Device

_DIRECT_THREADS_PER_GPU = 32  # The default of vLLM's `gds_max_io_threads`.
_UNUSED_PATH = "/nonexistent"
_POLL_SECONDS = 0.002


def disk_backend_connector(clock: Clock, volume: Volume, gpus: int, capacity: int) -> dict[str, object]:
    """Return the `--kv-transfer-config` of the next engine, with `capacity` emulated bytes on the drives."""
    DiskBackendConnector.starting = _Queue(clock, volume, gpus), _Queue(clock, volume, gpus)
    return {
        "kv_connector": DiskBackendConnector.__name__,
        "kv_connector_module_path": __name__,
        "kv_role": "kv_both",
        "kv_connector_extra_config": {
            "kv_offload_backend": "disk",
            "disk_path": _UNUSED_PATH,
            "disk_capacity_bytes": capacity,
        },
    }


def direct_files_connector(clock: Clock, volume: Volume, gpus: int) -> dict[str, object]:
    """Return the `--kv-transfer-config` of the next engine."""
    queue = _Queue(clock, volume, gpus * _DIRECT_THREADS_PER_GPU)
    DirectFilesSpec.starting = _FileLookups(clock, volume), _DirectWorker(clock, volume, queue)
    return {
        "kv_connector": "OffloadingConnector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {
            "spec_name": DirectFilesSpec.__name__,
            "spec_module_path": __name__,
            "root_dir": _UNUSED_PATH,
        },
    }


class _Queue:
    """Runs transfers one at a time in the order of submission, and spreads each over all of its threads."""

    def __init__(self, clock: Clock, volume: Volume, threads: int) -> None:
        self._clock = clock
        self._volume = volume
        self._threads = threads
        self._jobs: deque[tuple[float, Callable[[], None]]] = deque()

    def submit(self, size: int, on_end: Callable[[], None], *, is_store: bool, after_compute: bool) -> None:
        """Queue a transfer. With `after_compute`, it waits for the kernels that the GPU has queued now."""
        transfer = self._volume.write if is_store else self._volume.read
        ready_at = Device.current.compute.ends_at if after_compute else self._clock.now
        self._jobs.append((ready_at, partial(transfer, size, partial(self._finish, on_end), self._threads)))
        if len(self._jobs) == 1:
            self._start()

    def _start(self) -> None:
        ready_at, transfer = self._jobs[0]
        self._clock.call_later(max(0, ready_at - self._clock.now), transfer)

    def _finish(self, on_end: Callable[[], None]) -> None:
        self._jobs.popleft()
        on_end()
        if self._jobs:
            self._start()


class _CompletedEvent:
    """A stand-in for the GPU event that `DiskBackend` publishes after a transfer."""

    def query(self) -> bool:
        return True

    def synchronize(self) -> None:
        pass


class _DiskBackend:
    """A stand-in for vLLM's `DiskBackend`, which has one thread per GPU for loads and one for stores."""

    def __init__(self, loads: _Queue, stores: _Queue, block_bytes: int) -> None:
        self._loads = loads
        self._stores = stores
        self._block_bytes = block_bytes

    def launch_copy(
        self,
        src_blocks: list[int],
        _dst_blocks: list[int],
        *,
        is_store: bool,
        event_idx: int,
        events_list: list[tuple[int, _CompletedEvent]],
    ) -> None:
        queue = self._stores if is_store else self._loads
        on_end = partial(events_list.append, (event_idx, _CompletedEvent()))
        queue.submit(len(src_blocks) * self._block_bytes, on_end, is_store=is_store, after_compute=is_store)


class DiskBackendConnector(SimpleCPUOffloadConnector):
    """vLLM's connector, without the two methods that need a real GPU. Supports one KV cache group."""

    starting: ClassVar[tuple[_Queue, _Queue]]

    @override
    def register_kv_caches(self, kv_caches: object) -> None:
        [group] = self._kv_cache_config.kv_cache_groups
        block_bytes = sum(spec.page_size_bytes for spec in group.kv_cache_specs.values())
        self.worker_handler._backend = _DiskBackend(*self.starting, block_bytes)

    @override
    def wait_for_save(self) -> None:
        worker = self.worker_handler
        step = worker._connector_metadata
        if step and step.store_gpu_blocks:
            worker._backend.launch_copy(
                step.store_gpu_blocks,
                step.store_cpu_blocks,
                is_store=True,
                event_idx=step.store_event,
                events_list=worker._store_events,
            )


class _FileLookups:
    """A stand-in for vLLM's `FsAsyncLookupManager`. A request's lookup takes as long as in akv."""

    def __init__(self, clock: Clock, volume: Volume) -> None:
        self._clock = clock
        self._volume = volume
        self._ends_at: dict[str, float] = {}

    def lookup(self, key: OffloadKey, req_context: ReqContext) -> bool | None:
        ends_at = self._ends_at.setdefault(req_context.req_id, self._clock.now + LOOKUP_SECONDS)
        return None if self._clock.now < ends_at else key in self._volume.files

    def cleanup(self, req_id: str) -> None:
        self._ends_at.pop(req_id, None)

    def mark_present(self, keys: Collection[OffloadKey]) -> None:
        pass

    def flush(self) -> None:
        pass


class _DirectWorker(OffloadingWorker):
    """A stand-in for vLLM's `GDSOffloadingWorker`, whose loads and stores share one pool of threads."""

    def __init__(self, clock: Clock, volume: Volume, queue: _Queue) -> None:
        self._clock = clock
        self._volume = volume
        self._queue = queue
        self._running: set[int] = set()
        self._finished: list[TransferResult] = []

    @override
    def submit_store(self, job_id: int, device_ptrs: DevicePointers, dst_spec: FSLoadStoreSpec) -> bool:
        self._submit(job_id, device_ptrs, dst_spec.keys, is_store=True)
        return True

    @override
    def submit_load(
        self, job_id: int, src_spec: FSLoadStoreSpec, device_ptrs: DevicePointers, expedited: bool = False
    ) -> bool:
        self._submit(job_id, device_ptrs, src_spec.keys, is_store=False)
        return True

    @override
    def get_finished(self) -> list[TransferResult]:
        finished = self._finished
        self._finished = []
        return finished

    @override
    def wait(self, job_ids: set[int]) -> None:
        while self._running & job_ids:
            time.sleep(_POLL_SECONDS)

    @override
    def make_compute_wait(self, job_ids: set[int]) -> None:
        self.wait(job_ids)

    def _submit(
        self, job_id: int, pointers: DevicePointers, keys: list[OffloadKey], *, is_store: bool
    ) -> None:
        size = int(pointers.sizes.sum())
        submitted_at = self._clock.now

        def finish() -> None:
            self._volume.files.update(keys)
            self._running.remove(job_id)
            self._finished.append(TransferResult(job_id, True, size, self._clock.now - submitted_at))

        self._running.add(job_id)
        self._queue.submit(size, finish, is_store=is_store, after_compute=True)


class DirectFilesSpec(FSOffloadingSpec):
    """vLLM's spec and manager, with simulated lookups and a simulated worker."""

    starting: ClassVar[tuple[_FileLookups, _DirectWorker]]

    def __init__(self, config: Any) -> None:
        super().__init__(config)
        self._lookups, self._worker = self.starting

    @override
    def get_manager(self) -> Any:
        manager = super().get_manager()
        manager._fs_lookup = self._lookups
        return manager
