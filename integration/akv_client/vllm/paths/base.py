"""The interface of an I/O path: vLLM's spec, manager and worker, with the hooks that akv adds to them."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable

from typing_extensions import override
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.state import RequestOffloadState
from vllm.v1.kv_offload.base import CanonicalKVCaches, OffloadingManager, OffloadingSpec, OffloadingWorker
from vllm.v1.kv_offload.config import OffloadingConfig
from vllm.v1.kv_offload.cpu.platforms.factory import get_device_runtime
from vllm.v1.kv_offload.cpu.shared_offload_region import SharedOffloadRegion

from akv_client.connector.store import BlockStore
from akv_client.offload.memory import HostBuffer
from akv_client.vllm.index import ChunkIndex
from akv_client.vllm.layout import Sharding, geometry_of
from akv_client.vllm.messages import StepMetadata


class PathManager(OffloadingManager):
    """The scheduler's half of a path. Its methods run on the scheduler's thread and must not block.

    It neither loads nor stores for a request that is not in the path's index, and removes finished requests
    from the index.
    """

    def accepts_requests(self) -> bool:
        """Return False while new requests must bypass the cache."""
        return True

    def max_restore_tokens(self) -> int | None:
        """Return the most tokens that one request can load, if there is a limit."""
        return None

    @abstractmethod
    def admit(self, state: RequestOffloadState, tokens: int, requests: Iterable[RequestOffloadState]) -> bool:
        """Decide on a request for which vLLM's search for a hit has just ended.

        Args:
            state: The request. Chunks that this call looks up in the index delay it until they are known.
            tokens: The tokens that it would load, which may be 0.
            requests: All of the engine's requests.

        Returns:
            False to skip the request in this step. vLLM then repeats the search in a later one.
        """


class PathWorker(OffloadingWorker):
    """A worker's half of a path. Its methods run on the model's thread and never wait for the gateway."""

    def begin_step(self, step: StepMetadata) -> None:
        """Receive a step's instructions, before vLLM submits or flushes any job for it."""

    def release_device(self) -> None:
        """Prepare for a sleep. No copy may start afterwards for a job that was submitted before."""


class IOPath(OffloadingSpec):
    """A way to move chunks between the device and the cards. The scheduler and each worker create one.

    Args:
        config: The engine, as seen by this process.
        store: This process's connection to its gateway.
        sharding: The division of a chunk among the ranks.
        buffer: The host memory that chunks pass through.
    """

    supports_canonical_layout = True

    def __init__(
        self, config: OffloadingConfig, store: BlockStore, sharding: Sharding, buffer: HostBuffer
    ) -> None:
        super().__init__(config)
        self.store = store
        self.sharding = sharding
        self.buffer = buffer
        self.geometry = geometry_of(config)
        self.index = ChunkIndex(store, self.geometry, sharding.slices, config.enable_kv_cache_events)
        self.slice_index: int = config.parallel.rank // sharding.ranks_per_slice

    @abstractmethod
    @override
    def get_manager(self) -> PathManager:
        """Create the scheduler's half."""

    @abstractmethod
    @override
    def get_worker(self, kv_caches: CanonicalKVCaches) -> PathWorker:
        """Create this worker's half."""

    def is_writer(self) -> bool:
        """Return True if this worker takes part in stores. Of ranks with equal KV, the first one does."""
        rank: int = self.config.parallel.rank
        return rank % self.sharding.ranks_per_slice == 0

    def map_buffer(
        self, slot: int | None, prefault_share: tuple[int, int] | None = None
    ) -> SharedOffloadRegion:
        """Map the host memory.

        Args:
            slot: The slice of each row that this worker copies, or None in the scheduler.
            prefault_share: Fault in the n-th of m equal parts of the memory, instead of that slice.
        """
        return SharedOffloadRegion(
            engine_id=self.config.engine_id,
            num_chunks=self.buffer.rows,
            rank=slot,
            kv_bytes_per_chunk=self.buffer.stride,
            cpu_page_size=self.sharding.slice_bytes,
            populate=slot is not None,
            populate_shard=prefault_share,
            mmap_path=self.buffer.path,
            registrar=get_device_runtime(),  # Without it, the memory stays unpinned.
        )
