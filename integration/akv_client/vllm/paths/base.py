"""The interface of an I/O path: vLLM's spec, manager and worker, with the hooks that akv adds to them."""

from __future__ import annotations

import enum
import math
import sys
from abc import abstractmethod
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import ClassVar, NamedTuple

from typing_extensions import override
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.state import RequestOffloadState
from vllm.v1.kv_offload.base import (
    CanonicalKVCaches,
    LookupResult,
    OffloadingManager,
    OffloadingSpec,
    OffloadingWorker,
    OffloadKey,
    OffloadPolicy,
    ReqContext,
    RequestOffloadingContext,
)
from vllm.v1.kv_offload.config import OffloadingConfig
from vllm.v1.kv_offload.cpu.platforms.factory import get_device_runtime
from vllm.v1.kv_offload.cpu.shared_offload_region import SharedOffloadRegion
from vllm.v1.metrics.cache_hit_source import CacheHitSource

from akv_client.chunks.prompt import Prompt
from akv_client.host_memory.rows import HostBuffer
from akv_client.restore.events import CardHit, Event
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.rate import Rate
from akv_client.vllm.index import ChunkIndex
from akv_client.vllm.layout import Sharding, geometry_of
from akv_client.vllm.messages import LoadReport, StepMetadata


class Reads(NamedTuple):
    """The chunks of a hit that must come from the cards, and the room that the hit then takes in a pool."""

    keys: Sequence[OffloadKey]
    pool_chunks: int = 0


class Room(enum.Enum):
    """A pool's answer to a hit that needs room."""

    NOW = enum.auto()
    LATER = enum.auto()
    NEVER = enum.auto()


class Report(NamedTuple):
    """Something that has happened to a request's transfer."""

    request_id: str
    event: Event


class PathManager(OffloadingManager):
    """The scheduler's half of a path. It moves chunks, and leaves all decisions to `RestoreScheduler`.

    Its methods run on the scheduler's thread and must not block. It neither loads nor stores for a request
    that the path's index does not serve, and removes finished requests from the index.

    Attributes:
        loads_into_host: A restore needs no device blocks, and what has arrived survives its failure. Only
            such a path is asked to `find_room` and `start_load`.
    """

    loads_into_host: ClassVar[bool]

    def __init__(self, path: IOPath) -> None:
        self._index = path.index
        self._load_limit = math.inf
        self._found: Sequence[OffloadKey] = ()
        self._reports: list[Report] = []

    @override
    def on_new_request(self, req_context: ReqContext) -> RequestOffloadingContext:
        # Receive chunks that vLLM already holds too: if the cards lost them, they are stored again.
        return RequestOffloadingContext(OffloadPolicy.REQUEST_LEVEL)

    # A search. It starts and reserves nothing, and a chunk is a hit wherever it is.

    def max_restore_tokens(self) -> int:
        """Return the most tokens that one request can load."""
        return sys.maxsize

    def begin_search(self, prompt: Prompt, on_device: int, load_limit: float) -> None:
        """Prepare for vLLM's calls of `lookup` and `commit_hits` for one request.

        Args:
            prompt: The request's chunks.
            on_device: Its leading tokens that need no load.
            load_limit: Chunks on the cards that end after this position count as missing.
        """
        self._load_limit = load_limit
        self._found = ()

    @override
    def lookup(self, key: OffloadKey, req_context: ReqContext) -> LookupResult:
        if self._load_limit < math.inf and self._index.end_of(key, req_context) > self._load_limit:
            return LookupResult.MISS
        return self._index.lookup(key, req_context)

    @override
    def commit_hits(
        self, keys: Collection[OffloadKey], req_context: ReqContext
    ) -> Mapping[OffloadKey, CacheHitSource] | None:
        """Only note the keys for `end_search`, because the request may yet have to wait."""
        self._found = list(keys)
        return self.sources_of(keys, req_context.req_id) if keys else None

    def sources_of(self, keys: Collection[OffloadKey], request_id: str) -> dict[OffloadKey, CacheHitSource]:
        """Return the tier from which a request gets each chunk, for vLLM's statistics."""
        return dict.fromkeys(keys, CacheHitSource.DISK)

    def end_search(self) -> Sequence[OffloadKey]:
        """Return the chunks that the hit needs on the device."""
        return self._found

    @abstractmethod
    def plan_reads(self, keys: Sequence[OffloadKey]) -> Reads | None:
        """Return a hit's reads from the cards, or None if it should wait for another load of its chunks."""

    # A restore

    def find_room(self, request_id: str, hit: CardHit, *, early: bool) -> Room:
        """Check if a hit fits the pool, and drop stores that are in its way.

        Args:
            request_id: Its request. Within a step, ask for the oldest first.
            hit: The hit.
            early: vLLM has not reached the request yet, so the restore would run ahead of it.
        """
        raise NotImplementedError

    def start_load(
        self, keys: Sequence[OffloadKey], context: ReqContext, hit: CardHit, queued_at: float
    ) -> bool:
        """`hold` a hit's chunks, and read those that the pool lacks. `poll` reports the load's end.

        Args:
            keys: The result of `end_search`.
            context: The request.
            hit: What has to be read.
            queued_at: The `time.monotonic()` value at which the hit was found.

        Returns:
            False if the pool refused to evict for it after all.
        """
        raise NotImplementedError

    def hold(self, keys: Sequence[OffloadKey], context: ReqContext) -> bool:
        """Keep these chunks in the pool for a request, in place of any earlier ones, until they are copied.

        Returns:
            False if some have yet to arrive. `poll` then reports `Unblocked`.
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

    @abstractmethod
    def cancel_load(self, request_id: str) -> None:
        """Send no more reads for a request. `poll` reports when those in flight have ended."""

    def drop(self, request_id: str) -> None:
        """Give up whatever a request holds or loads in the pool, without any report."""

    def poll(self) -> list[Report]:
        """Return what has happened since the last call, oldest first."""
        reports = self._reports
        self._reports = []
        return reports

    @abstractmethod
    def load_rates(self) -> Mapping[int, Rate]:
        """Return the read rates of the cards that have been the bottleneck, by id."""

    # Messages between the scheduler and workers that read from the cards themselves

    def receive(self, reports: Sequence[LoadReport]) -> None:
        """Take in the workers' `report_loads`, oldest first."""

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


class CountingRegistrar:
    """Pins host memory through vLLM's device runtime, and remembers the sizes. Thread-safe."""

    def __init__(self) -> None:
        self._sizes: dict[int, int] = {}

    @property
    def pinned_bytes(self) -> int:
        return sum(self._sizes.copy().values())

    def register_host(self, address: int, size: int) -> bool:
        is_pinned: bool = get_device_runtime().register_host(address, size)
        if is_pinned:
            self._sizes[address] = size
        return is_pinned

    def unregister_host(self, address: int) -> None:
        get_device_runtime().unregister_host(address)
        self._sizes.pop(address, None)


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
        self.registrar = CountingRegistrar()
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
            registrar=self.registrar,  # Without it, the memory stays unpinned.
        )
