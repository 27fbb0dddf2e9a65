"""The rows of the shared pool. No other module uses a private name of vLLM's pool."""

from __future__ import annotations

from typing_extensions import override
from vllm.logger import init_logger
from vllm.v1.kv_offload.base import LoadStoreSpec, OffloadKey
from vllm.v1.kv_offload.cpu.common import CPULoadStoreSpec
from vllm.v1.kv_offload.cpu.policies.base import ChunkStatus
from vllm.v1.kv_offload.tiering.manager import CPUPrimaryTierOffloadingManager

from akv_client.host_memory.growth import Progress
from akv_client.host_memory.rows import RowQuarantine
from akv_client.vllm.paths.base import IOPath

logger = init_logger("vllm.akv")


class HostPool(CPUPrimaryTierOffloadingManager):
    """vLLM's pool, except that a row does not become free while the gateway may still access it.

    vLLM's own `deferred_release` does not survive a reset, and holds all rows of a job for one that is busy.

    Attributes:
        rows: The rows in use, which `grow` raises.
    """

    def __init__(self, path: IOPath) -> None:
        super().__init__(
            path.buffer.rows, path.map_buffer(slot=None), enable_events=path.config.enable_kv_cache_events
        )
        self._store = path.store
        self._buffer = path.buffer
        self._memory = self.get_kv_memoryview().cast("B")
        self._quarantine = RowQuarantine(self._is_busy)
        self._progress = Progress(path.buffer.growth) if path.buffer.growth else None
        self.rows = 0
        self.grow()

    def grow(self) -> None:
        """Start to use the rows that all workers have pinned."""
        rows = self._progress.usable_rows if self._progress else self._buffer.rows
        if rows == self.rows:
            return
        # Not earlier: pages that the gateway touches first, as RDMA does, count against its memory limit.
        stride = self._buffer.stride
        self._store.client.register(self._memory[self.rows * stride : rows * stride])
        if rows > self._buffer.first_rows:
            logger.info("akv: the host pool has grown to %.1f GiB", rows * stride / (1 << 30))
        self.rows = rows
        self._num_chunks = rows

    def rows_of(self, spec: LoadStoreSpec) -> list[memoryview]:
        """Return the memory of the chunks that a `prepare_` method has described."""
        assert isinstance(spec, CPULoadStoreSpec)
        return self._buffer.views(self._memory, spec.chunk_ids.tolist())

    def reclaim(self) -> None:
        """Free rows that the gateway has released."""
        self._free_list.extend(self._quarantine.take_released())

    @override
    def _remove_chunk(self, key: OffloadKey, chunk: ChunkStatus) -> None:
        super()._remove_chunk(key, chunk)
        freed = self._free_list.pop()
        self._free_list.extend(self._quarantine.withhold_busy([freed]))

    @override
    def reset_cache(self) -> None:
        super().reset_cache()
        self._quarantine = RowQuarantine(self._is_busy)
        if self._store.is_busy([self._memory]):
            self._num_allocated_chunks = self.rows
            self._free_list.extend(self._quarantine.withhold_busy(range(self.rows)))

    def _is_busy(self, row: int) -> bool:
        return self._store.is_busy(self._buffer.views(self._memory, [row]))
