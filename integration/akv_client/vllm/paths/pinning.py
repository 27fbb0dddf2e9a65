"""Pins a growing pool in a worker.

vLLM's own deferred setup keeps the cache off until the whole pool is pinned, which can take minutes, and for
good if that fails. An engine needs the cards most just after its start.
"""

from __future__ import annotations

import mmap
import threading
import time

import torch
from typing_extensions import override
from vllm.logger import init_logger
from vllm.v1.kv_offload.base import CanonicalKVCaches
from vllm.v1.kv_offload.cpu.endpoints import local
from vllm.v1.kv_offload.cpu.engines.base import CopyEngine
from vllm.v1.kv_offload.cpu.platforms.factory import get_device_runtime

from akv_client.host_memory.growth import Growth, Progress
from akv_client.vllm.paths.base import IOPath

logger = init_logger("vllm.akv")

# A registration holds a lock of the driver that the model's thread needs too, so it is short and a pause
# follows it. The values are those of vLLM's deferred setup.
_PIECE_BYTES = 8 << 20
_PAUSE_RATIO = 2
_GIB = 1 << 30


def can_pin_in_background() -> bool:
    """Return True if the device allows memory to be pinned while it runs or captures a graph."""
    return bool(local.PIN_MEMORY and get_device_runtime().capabilities.async_init)


class GrowingEndpoint(local.LocalCPUEndpoint):
    """A worker's view of the pool. It pins the first rows at once, and the others in a thread.

    Raises:
        OSError: The first rows cannot be allocated.
    """

    def __init__(self, path: IOPath, growth: Growth, kv_caches: CanonicalKVCaches) -> None:
        self._path = path
        self._growth = growth
        self._progress = Progress(growth)
        self._region = path.map_buffer(path.slice_index)
        self._thread = threading.Thread(
            target=self._grow,
            args=[torch.accelerator.current_device_index()],
            name="akv-pinning",
            daemon=True,
        )
        super().__init__(
            kv_caches,
            blocks_per_chunk=1,
            num_cpu_chunks=path.buffer.rows,
            mmap_region=self._region,
            canonical_layout=path.sharding.canonical,
            defer_host_setup=True,
        )
        first = range(growth.first_rows)
        self._allocate(first)
        self._first_are_pinned = all(map(self._register, self._pieces(first)))
        if not self._first_are_pinned:
            logger.warning("akv: cannot pin the host pool; it will not grow, and its copies are slower")
            self._progress.stop()

    @override
    def create_engine(self, device_to_cpu: bool) -> CopyEngine:
        # The base class assumes success, and would choose a kernel that faults on pageable memory.
        return get_device_runtime().create_copy_engine(
            device_to_cpu=device_to_cpu,
            host_memory_is_pinned=self._first_are_pinned,
            page_sizes=[ref.page_size_bytes for refs in self.layer_refs_per_group for ref in refs],
        )

    @override
    def start(self) -> None:
        self._thread.start()

    @override
    def is_ready(self) -> bool:
        return True

    @override
    def stop(self) -> None:
        self._progress.stop()
        if self._thread.is_alive():
            self._thread.join()

    def _grow(self, device: int) -> None:
        try:
            torch.accelerator.set_device_index(device)
            get_device_runtime().relax_stream_capture()
            limit = self._progress.grow(self._path.config.parallel.rank, self._pin)
        except Exception:  # The engine can serve with the rows that are pinned, whatever the driver raised.
            self._progress.stop()
            logger.exception("akv: the host pool stops growing")
            return
        if limit:
            logger.warning(
                "akv: the host pool stops growing, because only %.1f GiB of %s are free; "
                "give each engine a memory limit, or set cpu_bytes_to_use",
                limit.free / _GIB,
                limit.name,
            )

    def _pin(self, rows: range) -> bool:
        self._allocate(rows)
        for piece in self._pieces(rows):
            if self._progress.is_stopped:
                return False
            started = time.monotonic()
            if not self._register(piece):
                logger.warning("akv: the host pool stops growing, because the device cannot pin more of it")
                return False
            time.sleep(_PAUSE_RATIO * (time.monotonic() - started))
        return True

    def _allocate(self, rows: range) -> None:
        """Fault the pages in without the GIL. A registration would do that under the driver's lock."""
        parallel = self._path.config.parallel
        pieces = self._pieces(rows)
        # Workers that map the same pages begin at different ones, and so share the work of clearing them.
        first = len(pieces) * parallel.rank // parallel.world_size
        for piece in pieces[first:] + pieces[:first]:
            self._region.prefault(piece.start, len(piece))

    def _register(self, piece: range) -> bool:
        address = self._region.base_tensor.data_ptr() + piece.start
        if not self._region.registrar.register_host(address, len(piece)):
            return False
        self._region.pinned_addresses.append(address)  # The region unregisters them when it is closed.
        self._region.is_pinned = True
        return True

    def _pieces(self, rows: range) -> list[range]:
        """Return page-aligned ranges of bytes. None ends inside a slice, because no copy may span two."""
        stride = self._path.buffer.stride
        slice_bytes = self._path.sharding.slice_bytes
        if stride - slice_bytes >= local.MIN_HOST_REGISTER_SAVED_BYTES:  # Leave out the others' slices.
            start = self._path.slice_index * slice_bytes
            stop = start + slice_bytes
            start -= start % mmap.PAGESIZE
            stop += -stop % mmap.PAGESIZE
            return [range(row * stride + start, row * stride + stop) for row in rows]
        count = max(1, _PIECE_BYTES // stride)
        return [range(row * stride, min(row + count, rows.stop) * stride) for row in rows[::count]]
