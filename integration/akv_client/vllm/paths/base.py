"""The interface of an I/O path: vLLM's spec, manager and worker, with the hooks that akv adds to them."""

from __future__ import annotations

import sys
from abc import abstractmethod
from collections.abc import Iterable, Sequence
from typing import ClassVar, NamedTuple

from typing_extensions import override
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.state import RequestOffloadState
from vllm.v1.kv_offload.base import (
    CanonicalKVCaches,
    OffloadingManager,
    OffloadingSpec,
    OffloadingWorker,
    OffloadKey,
    ReqContext,
)
from vllm.v1.kv_offload.config import OffloadingConfig
from vllm.v1.kv_offload.cpu.platforms.factory import get_device_runtime
from vllm.v1.kv_offload.cpu.shared_offload_region import SharedOffloadRegion

from akv_client.chunks.prompt import Prompt
from akv_client.host_memory.rows import HostBuffer
from akv_client.restore.planner import Restore, RestorePlanner
from akv_client.transfer.block_store import BlockStore
from akv_client.vllm.index import ChunkIndex
from akv_client.vllm.layout import Sharding, geometry_of
from akv_client.vllm.messages import LoadReport, StepMetadata


class Reads(NamedTuple):
    """The chunks of a hit that must come from the cards, and the room that the hit then takes in a pool."""

    keys: Sequence[OffloadKey]
    host_chunks: int = 0


class PathManager(OffloadingManager):
    """The scheduler's half of a path. Its methods run on the scheduler's thread and must not block.

    It neither loads nor stores for a request that the path's index does not serve, and removes finished
    requests from the index. It marks the planner's restores as started, and removes them when they end.

    Attributes:
        loads_into_host: A restore needs no device blocks, and what has arrived survives its failure.
    """

    loads_into_host: ClassVar[bool]

    def max_restore_tokens(self) -> int:
        """Return the most tokens that one request can load."""
        return sys.maxsize

    def before_search(self, prompt: Prompt, local_tokens: int) -> None:
        """Query any chunks that the request's next lookup must cover besides those that vLLM asks for."""

    @abstractmethod
    def plan_reads(self, keys: Sequence[OffloadKey], context: ReqContext) -> Reads | None:
        """Work out which chunks of a hit must be read from the cards. It starts and reserves nothing.

        Args:
            keys: The chunks that the hit needs on the device.
            context: The request.

        Returns:
            The reads, or None if the request should wait for another load of the same chunks.
        """

    def may_start(self, request_id: str, restore: Restore, *, early: bool) -> bool:
        """Return True if a restore may start now, with `commit_hits`. Otherwise it is asked again later.

        Args:
            request_id: The request to restore.
            restore: Its entry in the planner, whose `blocked_seconds` this may update.
            early: vLLM has not reached the request yet, so the restore would run ahead of it.
        """
        return True

    def admit(self, state: RequestOffloadState, tokens: int, requests: Iterable[RequestOffloadState]) -> bool:
        """Return False to skip a request in this step, although its search has finished.

        Args:
            state: The request.
            tokens: The tokens that it could load, which may be 0.
            requests: All requests that the connector knows.
        """
        return True

    def update_restores(self) -> None:
        """Bring the planner's restores and rates up to date, at the start of a step."""

    def receive(self, reports: Sequence[LoadReport]) -> None:
        """Update the planner's restores and rates from the workers' `report_loads`, oldest first."""

    @abstractmethod
    def cancel_load(self, request_id: str) -> None:
        """Stop a restore that has started. The request recomputes what has not arrived."""

    def take_cancelled_loads(self) -> set[str]:
        """Return and forget the ids of the requests whose loads the workers must stop."""
        return set()


class PathWorker(OffloadingWorker):
    """A worker's half of a path. Its methods run on the model's thread and never wait for the gateway."""

    def begin_step(self, step: StepMetadata, *, is_writer: bool) -> None:
        """Receive a step's instructions, before vLLM submits or flushes any job for it.

        Args:
            step: The scheduler's message.
            is_writer: vLLM will submit the step's store jobs to this worker.
        """

    def discard_stores(self) -> None:
        """Keep all unfinished stores from reaching the cards, unless they pass through the scheduler."""

    def report_loads(self) -> list[LoadReport]:
        """Return the progress of this worker's reads from the cards, if there is any."""
        return []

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
        self.planner = RestorePlanner(always_load=store.options.always_load)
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
        """Map the host memory into this process, as `buffer.rows` rows of `buffer.stride` bytes.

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
            populate=slot is not None and self.buffer.growth is None,
            populate_shard=prefault_share,
            mmap_path=self.buffer.path,
            registrar=get_device_runtime(),  # Without it, the memory stays unpinned.
        )
