"""akv as an L2 adapter of LMCache's multiprocess server."""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from itertools import compress
from typing import Any, TypeVar

import lmcache
from lmcache.lmcache_native import Bitmap
from lmcache.logging import init_logger
from lmcache.v1.distributed.api import MemoryLayoutDesc, MemoryResidency, MemorySegment, MemoryTags, ObjectKey
from lmcache.v1.distributed.internal_api import L1MemoryDesc, L2StoreResult
from lmcache.v1.distributed.l2_adapters.base import L2AdapterInterface
from lmcache.v1.memory_management import MemoryObj

from akv_client.connector.chains import ChainIndex
from akv_client.connector.options import ConnectorOptions
from akv_client.connector.releases import may_clear_namespace
from akv_client.connector.stats import COUNTERS
from akv_client.connector.store import CONCURRENT_LOADS, BlockStore, memory_at
from akv_client.connector.tasks import Task
from akv_client.lmcache.hooks import install_clear_hook, install_memory_guard, observe_windows
from akv_client.lmcache.keys import KeyGroup, ModelFingerprints, group_keys
from akv_client.lmcache.tasks import TaskResults

logger = init_logger(__name__)

_T = TypeVar("_T")

_STORE_QUEUES = 4


def _bitmap(size: int, positions: Iterable[int]) -> Bitmap:
    bitmap = Bitmap(size)
    bitmap.batched_set(list(positions))
    return bitmap


class AkvL2Adapter(L2AdapterInterface):
    """Moves chunks between LMCache's L1 pool and akv. No `submit_*` method waits for the gateway.

    Args:
        options: The plugin's `adapter_params`: the fields of `ConnectorOptions`; `model_id` is required.
        l1_memory_desc: The L1 pool. If it is shared memory, chunks are transferred without a copy.

    Raises:
        ValueError: An option is invalid or `model_id` is missing.
    """

    def __init__(self, options: Mapping[str, Any], l1_memory_desc: L1MemoryDesc | None = None) -> None:
        super().__init__()
        self._options = ConnectorOptions.parse(options)
        if self._options.model_id is None:
            raise ValueError(
                'AkvL2Adapter needs the option "model_id", because LMCache does not pass it the revision, '
                "quantization or config overrides of the model; choose a name that changes whenever they do"
            )
        self._models = ModelFingerprints(self._options.model_id)
        self._store = BlockStore(self._options, int(self._options.staging_bytes))
        self._chains = ChainIndex()
        # The parts that lookups have named so far, by model and rank.
        self._parts: dict[tuple[str, int], set[bytes]] = {}
        self._lookups: TaskResults[Bitmap] = TaskResults()
        self._loads: TaskResults[Bitmap] = TaskResults()
        self._stores: TaskResults[L2StoreResult] = TaskResults()
        self._background = self._store.create_queue()
        self._load_queue = self._store.create_queue(CONCURRENT_LOADS)
        self._store_queues = [self._store.create_queue(1) for _ in range(_STORE_QUEUES)]
        self._totals = dict.fromkeys(COUNTERS, 0)
        self._totals_lock = threading.Lock()
        self._guard, self._windows = install_memory_guard(), observe_windows()
        install_clear_hook(AkvL2Adapter)
        logger.info(
            "akv: namespace %s, gateway %s, transfers are %s",
            self._options.namespace,
            "connected" if self._store.available else "not connected yet",
            self._share(l1_memory_desc),
        )

    def _share(self, pool: L1MemoryDesc | None) -> str:
        """Let the gateway map the pool if it can, and say how chunks are transferred."""
        if self._options.port:
            return 'copied; use "socket" instead of "port"'
        with suppress(ValueError):  # The pool is private memory.
            if pool is not None:
                self._store.client.register(memory_at(pool.ptr, pool.size))
                return "direct"
        return "copied; use --no-l1-use-lazy and --shm-name"

    # Lookups

    def get_lookup_and_lock_event_fd(self) -> int:
        return self._lookups.event_fd

    def submit_lookup_and_lock_task(
        self, keys: list[ObjectKey], group_layout_descs: dict[int, MemoryLayoutDesc]
    ) -> int:
        deadline = time.monotonic() + self._options.lookup_timeout
        future = self._background.submit(self._look_up(keys, group_layout_descs, deadline))
        return self._lookups.add(future, Bitmap(len(keys)))

    async def _look_up(
        self, keys: list[ObjectKey], layouts: dict[int, MemoryLayoutDesc], deadline: float
    ) -> Bitmap:
        cache_keys, positions = [], []
        for group in group_keys(self._models, keys, (layouts[key.object_group_id] for key in keys)):
            self._chains.record(group.hashes)  # Only lookups carry a whole prompt.
            self._parts.setdefault((group.first.model_name, group.first.kv_rank), set()).add(group.part)
            cache_keys += group.cache_keys()
            positions += group.positions
        # Not a prefix match: L1 may hold the chunks in a gap, and a sliding window needs only the last ones.
        found = await self._store.exists(cache_keys, deadline)
        self._count(lookup_blocks=len(keys), hit_blocks=sum(found))
        return _bitmap(len(keys), compress(positions, found))

    def query_lookup_and_lock_result(self, task_id: int) -> Bitmap | None:
        return self._lookups.take(task_id)

    def submit_unlock(self, keys: list[ObjectKey]) -> None:
        """Do nothing: a lookup pins nothing, and a chunk that is evicted before its load is a miss."""

    # Loads

    def get_load_event_fd(self) -> int:
        return self._loads.event_fd

    def submit_load_task(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> int:
        future = self._load_queue.submit(self._prepare_transfer(self._load_chunks, keys, objects))
        return self._loads.add(future, Bitmap(len(keys)))

    async def _load_chunks(
        self, groups: list[KeyGroup], buffers: list[memoryview], deadline: float
    ) -> Bitmap:
        loaded = []
        for group in groups:
            targets = [buffers[position] for position in group.positions]
            count = await self._store.load_chain(group.cache_keys(), targets, deadline)
            loaded += group.positions[:count]
        self._count(load_failed_blocks=len(buffers) - len(loaded))
        return _bitmap(len(buffers), loaded)

    def query_load_result(self, task_id: int) -> Bitmap | None:
        return self._loads.take(task_id)

    # Stores

    def get_store_event_fd(self) -> int:
        return self._stores.event_fd

    def submit_store_task(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> int:
        task = self._prepare_transfer(self._store_chunks, keys, objects)
        # A rank's stores run in order, because the gateway places chunks on the card that holds their prefix.
        queue = self._store_queues[keys[0].kv_rank % _STORE_QUEUES if keys else 0]
        return self._stores.add(queue.submit(task), L2StoreResult(False, 0))

    async def _store_chunks(
        self, groups: list[KeyGroup], buffers: list[memoryview], deadline: float
    ) -> L2StoreResult:
        stored = 0
        for group in groups:
            key = group.first
            names = sorted(self._parts.get((key.model_name, key.kv_rank), set()) | {group.part})
            trailing = [group.part] if (key.model_name, key.object_group_id) in self._windows else []
            for chain in self._chains.split(group.hashes):
                chunks = {at: buffers[group.positions[index]] for at, index in chain.members.items()}
                parts = {part: chunks if part == group.part else {} for part in names}
                stored += len(chunks) * await self._store.store_parts(chain.hashes, parts, deadline, trailing)
        self._count(store_failed_blocks=len(buffers) - stored)
        return L2StoreResult(stored == len(buffers), sum(buffer.nbytes for buffer in buffers))

    def pop_completed_store_tasks(self) -> dict[int, L2StoreResult]:
        return self._stores.take_all()

    # Ownership of L1 memory

    def _prepare_transfer(
        self,
        transfer: Callable[[list[KeyGroup], list[memoryview], float], Task[_T]],
        keys: list[ObjectKey],
        objects: list[MemoryObj],
    ) -> Task[_T]:
        """Return a task for `transfer`. The objects stay allocated until the gateway is done with them."""
        deadline = time.monotonic() + self._options.transfer_timeout
        buffers = [obj.byte_array for obj in objects]
        self._guard.hold(objects)

        async def release() -> None:
            if await self._store.wait_until_released(buffers):
                self._guard.release(objects)

        async def task() -> _T:
            try:
                layouts = (MemoryLayoutDesc(obj.get_shapes(), obj.get_dtypes()) for obj in objects)
                return await transfer(group_keys(self._models, keys, layouts), buffers, deadline)
            finally:
                if self._store.is_busy(buffers):
                    self._background.submit(release())
                else:
                    self._guard.release(objects)

        return task()

    # Management

    @property
    def transfer_timeout(self) -> float:
        """Seconds for which a load or store can hold its chunks."""
        return self._options.transfer_timeout

    def reset(self) -> None:
        """Switch to keys that nobody else has, because the engine may be about to load other weights."""
        self._flush_stores()
        self._models = ModelFingerprints(secrets.token_hex())
        logger.info("akv: after a reset, this server shares no chunks until /cache/clear or a restart")

    def clear(self) -> None:
        """Clear the namespace, after the queued stores, which would otherwise bring old chunks back."""
        if not may_clear_namespace("LMCache", lmcache.__version__):
            return
        self._flush_stores()
        self._store.clear()
        self._models = ModelFingerprints(str(self._options.model_id))

    def _flush_stores(self) -> None:
        for queue in self._store_queues:
            queue.flush()

    def delete(self, keys: list[ObjectKey]) -> None:
        """Refuse, because the inherited method would report success. A key alone lacks the chunk's layout."""
        raise NotImplementedError("akv cannot delete single LMCache chunks; clear the cache instead")

    def get_memory_tags(self) -> MemoryTags:
        return MemoryTags(MemorySegment.STORAGE, MemoryResidency.REMOTE)

    def report_status(self) -> dict[str, object]:
        return {
            "type": type(self).__name__,
            "is_healthy": True,  # LMCache keeps serving without the gateway.
            "gateway_connected": self._store.available,
            "fingerprints": self._models.parts(),
            **self._totals,
            **self._store.client.counters,
        }

    def _count(self, **increments: int) -> None:
        """Add `increments` and the block store's own counts to the totals."""
        samples = self._store.stats.drain()
        with self._totals_lock:
            for name in COUNTERS:
                self._totals[name] += increments.get(name, 0) + int(sum(samples.get(name, ())))

    def close(self) -> None:
        """Finish the queued transfers, which takes at most `transfer_timeout`, and disconnect."""
        self._load_queue.flush()
        self._flush_stores()
        self._store.close()
        for results in (self._lookups, self._loads, self._stores):
            results.close()
