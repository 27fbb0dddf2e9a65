"""akv as an L2 adapter of LMCache's multiprocess server."""

from __future__ import annotations

import secrets
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from itertools import compress
from typing import Any, TypeVar

import lmcache
from lmcache.lmcache_native import Bitmap
from lmcache.logging import init_logger
from lmcache.v1.distributed.api import MemoryLayoutDesc, MemoryResidency, MemorySegment, MemoryTags, ObjectKey
from lmcache.v1.distributed.internal_api import L1MemoryDesc, L2StoreResult
from lmcache.v1.distributed.l2_adapters.base import L2AdapterInterface
from lmcache.v1.memory_management import MemoryObj

from akv_client._version import VERSION_LINE
from akv_client.compat.releases import may_clear_namespace
from akv_client.connector_options import parse_lmcache_options
from akv_client.identity.keys import fingerprint_parts
from akv_client.lmcache.extensions import install_clear_hook, install_memory_guard, observe_windows
from akv_client.lmcache.object_keys import KeyGroup, ModelFingerprints, group_keys, in_prompt_order
from akv_client.lmcache.task_results import TaskResults
from akv_client.restore.load_planner import LoadPlanner, PlannedLoad
from akv_client.restore.prefill_cost import PrefillCost
from akv_client.restore.recent_hits import RecentHits
from akv_client.restore.rule import EngineLoad
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.card_queue import Outcome, Transfer
from akv_client.transfer.chains import ChainIndex
from akv_client.transfer.gateway import memory_at
from akv_client.transfer.parts import Part
from akv_client.transfer.stats import COUNTERS, HISTOGRAMS
from akv_client.transfer.tasks import Task, completion, next_poll
from akv_client.transfer.writer import StoreResult
from akv_client.values import LoadMiss

logger = init_logger(__name__)

_T = TypeVar("_T")

# LMCache's default chunk size. An adapter cannot read the configured one.
_CHUNK_TOKENS = 256
# A store locks its chunks in L1. By default, LMCache's prefetches take up to 50 %, and it evicts from 80 %.
_STORE_SHARE_OF_L1 = 1 / 4
# The server cannot see its engines. Loading frees their GPUs, so it wins when in doubt.
_ASSUMED_ENGINE_LOAD = EngineLoad(waiting_prefill=0, running_requests=2)


def _bitmap(size: int, positions: Iterable[int]) -> Bitmap:
    bitmap = Bitmap(size)
    bitmap.batched_set(list(positions))
    return bitmap


class AkvL2Adapter(L2AdapterInterface):
    """Moves chunks between LMCache's L1 pool and akv.

    A key names one chunk of one rank and object group, and its L1 object is one value in akv. No `submit_*`
    method waits for the gateway: each returns a task id, and the eventfd of its kind is signalled when the
    result is ready. Every task gets a result, in which a failure of the gateway or a card is a miss.

    Args:
        options: The plugin's `adapter_params`: the fields of `ConnectorOptions` and `LMCacheOptions`.
        l1_memory_desc: The L1 pool. If it is shared memory, chunks are transferred without a copy.

    Raises:
        ValueError: An option is invalid, or `model_id` or `lora` is missing.
    """

    def __init__(self, options: Mapping[str, Any], l1_memory_desc: L1MemoryDesc | None = None) -> None:
        super().__init__()
        _, self._options = parse_lmcache_options(options)
        self._models = ModelFingerprints(str(self._options.model_id))
        self._store = BlockStore(self._options, int(self._options.staging_bytes))
        self._chains = ChainIndex()
        self._announced: dict[str, dict[str, str]] = {}
        self._hits = RecentHits()
        self._planner = LoadPlanner(PrefillCost())
        self._is_reviewing = False
        # The parts that have been named so far and their object groups, by model and rank.
        self._parts: dict[tuple[str, int], dict[bytes, int]] = {}
        self._lookups: TaskResults[Bitmap] = TaskResults()
        self._loads: TaskResults[Bitmap] = TaskResults()
        self._stores: TaskResults[L2StoreResult] = TaskResults()
        self._l1_bytes: int | None = l1_memory_desc.size if l1_memory_desc else None
        self._storing_bytes = 0
        self._running_loads: dict[Future[Bitmap], Transfer] = {}
        self._suspensions = 0
        self._submit_lock = threading.Lock()
        self._totals: dict[str, float] = dict.fromkeys(COUNTERS, 0)
        self._totals |= {f"{name}_{field}": 0 for name in HISTOGRAMS for field in ("sum", "count")}
        self._guard = install_memory_guard()
        self._windows = observe_windows()
        install_clear_hook(AkvL2Adapter)
        logger.info("akv: %s", VERSION_LINE)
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
        """Start a lookup, which ends within `lookup_timeout`. Despite the name, it locks nothing.

        Args:
            keys: The chunks of one prompt, in order within each rank and object group.
            group_layout_descs: The shapes and dtypes of each object group, which are part of its keys in akv.

        Returns:
            The task id for `query_lookup_and_lock_result`.
        """
        deadline = time.monotonic() + self._options.lookup_timeout
        future = self._store.submit(self._look_up(keys, group_layout_descs, deadline))
        return self._lookups.add(future, Bitmap(len(keys)))

    async def _look_up(
        self, keys: list[ObjectKey], layouts: dict[int, MemoryLayoutDesc], deadline: float
    ) -> Bitmap:
        self._limit_stores()
        cache_keys = []
        positions = []
        hashes = []
        for group in group_keys(self._models, keys, (layouts[key.object_group_id] for key in keys)):
            self._chains.record(group.hashes)  # Only lookups carry a whole prompt.
            self._note_part(group)
            hashes += group.hashes
            cache_keys += group.cache_keys()
            positions += group.positions
        self._announce(keys, layouts)
        # Not a prefix match: L1 may hold the chunks in a gap, and a sliding window needs only the last ones.
        found = await self._store.exists(cache_keys, deadline)
        stored = set(compress(hashes, found.value))
        self._hits.record([chunk for chunk in dict.fromkeys(hashes) if chunk in stored], found.card)
        self._count(lookup_blocks=len(keys), hit_blocks=sum(found.value))
        return _bitmap(len(keys), compress(positions, found.value))

    def _announce(self, keys: list[ObjectKey], layouts: dict[int, MemoryLayoutDesc]) -> None:
        """Tell the gateway of a lookup's model. Only lookups show the layouts of all its object groups."""
        if not keys:
            return
        name = keys[0].model_name
        shapes = {group: [layout.shapes, layout.dtypes] for group, layout in layouts.items()}
        parts = self._models.parts().get(name, {}) | fingerprint_parts({"layout": shapes})
        if self._announced.get(name) != parts:
            self._announced[name] = parts
            logger.info("akv: fingerprint parts of %s: layout=%s", name, parts["layout"])
            self._store.client.announce(self._announced)

    def _note_part(self, group: KeyGroup) -> None:
        key = group.first
        self._parts.setdefault((key.model_name, key.kv_rank), {})[group.part] = key.object_group_id

    def query_lookup_and_lock_result(self, task_id: int) -> Bitmap | None:
        """Take a lookup's result: a bit for each key, set if it is stored. None if it runs or was taken."""
        return self._lookups.take(task_id)

    def submit_unlock(self, keys: list[ObjectKey]) -> None:
        """Do nothing: a lookup pins nothing, and a chunk that is evicted before its load is a miss."""

    # Loads

    def get_load_event_fd(self) -> int:
        return self._loads.event_fd

    def submit_load_task(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> int:
        """Start to load chunks. They miss if their card is too busy, or transfers are suspended.

        Args:
            keys: The chunks of one hit.
            objects: One L1 object per key, of exactly the chunk's size. If LMCache frees one while the
                gateway may still write to it, the `MemoryGuard` postpones that.

        Returns:
            The task id for `query_load_result`.
        """
        with self._submit_lock:
            if self._suspensions or not keys:
                return self._loads.add_result(Bitmap(len(keys)))
            groups = self._group(keys, objects)
            buffers = [obj.byte_array for obj in objects]
            hashes = max((group.hashes for group in groups), key=len)
            card = self._hits.card_of(hashes[-1])
            tokens = len(hashes) * _CHUNK_TOKENS
            transfer = self._store.create_load(card, sum(buffer.nbytes for buffer in buffers), tokens)
            has_window = any(
                (group.first.model_name, group.first.object_group_id) in self._windows for group in groups
            )
            may_decline = not self._options.always_load
            load = PlannedLoad(transfer, range(tokens), is_divisible=not has_window, may_decline=may_decline)
            self._guard.hold(objects)
            future = self._release_after(self._load_chunks(load, groups, buffers), objects, buffers)
            self._running_loads[future] = transfer
            future.add_done_callback(self._running_loads.pop)
            return self._loads.add(future, Bitmap(len(keys)))

    async def _load_chunks(
        self, load: PlannedLoad, groups: list[KeyGroup], buffers: list[memoryview]
    ) -> Bitmap:
        transfer = load.transfer
        cache_keys = in_prompt_order(groups)  # A load that ends early leaves a prefix on all ranks.
        targets = [buffers[position] for position in cache_keys]
        self._planner.add(load)
        try:
            self._decline_loads()
            self._store.submit(self._review_loads())
            # Tasks start in order, so a load that was just declined reads nothing.
            loading = self._store.submit(self._store.load(transfer, list(cache_keys.values()), targets))
            count = await completion(loading)
        finally:
            self._planner.remove(load)
        used = count if load.is_divisible or count == len(targets) else 0
        self._count(load_unused_bytes=sum(target.nbytes for target in targets[used:count]))
        reason = LoadMiss.DECLINED if transfer.outcome is Outcome.SHED else LoadMiss.FAILED
        self._store.client.count_misses(reason, len(targets) - used)
        if transfer.outcome is Outcome.SHED:
            self._count(declined_loads=1)
        else:
            self._count(load_failed_blocks=len(targets) - count)
        return _bitmap(len(buffers), list(cache_keys)[:count])

    async def _review_loads(self) -> None:
        """Judge the loads whenever a batch has ended, until none is left. Only one such task goes on."""
        if self._is_reviewing:
            return
        self._is_reviewing = True
        while self._planner.has_loads:
            await next_poll()
            self._decline_loads()
        self._is_reviewing = False

    def _decline_loads(self) -> None:
        rates = self._store.load_rates()
        for load in self._planner.decline(rates, lambda _: _ASSUMED_ENGINE_LOAD, time.monotonic()):
            self._store.cancel(load.transfer)

    def query_load_result(self, task_id: int) -> Bitmap | None:
        """Take a load's result.

        Returns:
            A bit for each key, set if it and all keys before it in the prompt arrived. The other objects have
            undefined contents. None if the load is running, or its result was taken.
        """
        return self._loads.take(task_id)

    # Stores

    def get_store_event_fd(self) -> int:
        return self._stores.event_fd

    def submit_store_task(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> int:
        """Start to store chunks.

        Args:
            keys: Chunks of any number of prompts, which earlier lookups tell apart.
            objects: One L1 object per key. They must not change until the task has completed.

        Returns:
            The task id under which `pop_completed_store_tasks` reports it.
        """
        with self._submit_lock:
            if self._suspensions:
                return self._stores.add_result(L2StoreResult(False, 0))
            buffers = [obj.byte_array for obj in objects]
            prompts = list(self._split_by_prompt(self._group(keys, objects), buffers))
            self._guard.hold(objects)
            stores = {
                self._store.submit(self._store.store_parts(hashes, parts, allow_gaps=True)): parts
                for hashes, parts in prompts
            }
            task = self._finish_stores(stores, sum(buffer.nbytes for buffer in buffers))
            return self._stores.add(self._release_after(task, objects, buffers), L2StoreResult(False, 0))

    def _split_by_prompt(
        self, groups: list[KeyGroup], buffers: list[memoryview]
    ) -> Iterator[tuple[list[bytes], dict[bytes, Part]]]:
        """Yield the arguments of `store_parts`. A prompt's object groups are stored or dropped together."""
        by_writer: dict[tuple[str, int], dict[tuple[bytes, bytes], memoryview]] = {}
        for group in groups:
            self._note_part(group)
            values = by_writer.setdefault((group.first.model_name, group.first.kv_rank), {})
            for chunk, position in zip(group.hashes, group.positions, strict=True):
                values[chunk, group.part] = buffers[position]
        for (model, rank), values in by_writer.items():
            for chain in self._chains.split([chunk for chunk, _ in values]):
                parts = {}
                for name, object_group in self._parts[model, rank].copy().items():
                    keys = {at: (chain.hashes[at], name) for at in chain.members}
                    blocks = {at: values[key] for at, key in keys.items() if key in values}
                    parts[name] = Part(blocks, trailing=(model, object_group) in self._windows)
                yield chain.hashes, parts

    async def _finish_stores(
        self, stores: Mapping[Future[StoreResult], Mapping[bytes, Part]], size: int
    ) -> L2StoreResult:
        self._storing_bytes += size
        self._limit_stores()
        lost: Counter[str] = Counter()
        for future, parts in stores.items():
            result = StoreResult(Outcome.FAILED, 0)
            with suppress(Exception):  # The loop has logged it, and the other stores still use their buffers.
                result = await completion(future)
            counter = "store_dropped_blocks" if result.outcome is Outcome.SHED else "store_failed_blocks"
            lost[counter] += sum(at >= result.end for part in parts.values() for at in part.blocks)
        self._storing_bytes -= size
        self._count(**lost)
        return L2StoreResult(not lost.total(), size)

    def _limit_stores(self) -> None:
        if self._l1_bytes and (excess := self._storing_bytes - int(self._l1_bytes * _STORE_SHARE_OF_L1)) > 0:
            self._store.shed_stores(excess)

    def pop_completed_store_tasks(self) -> dict[int, L2StoreResult]:
        """Take the results of finished stores, by task id. Success means that the cards have all chunks."""
        return self._stores.take_all()

    # Ownership of L1 memory

    def _group(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> list[KeyGroup]:
        layouts = (MemoryLayoutDesc(obj.get_shapes(), obj.get_dtypes()) for obj in objects)
        return group_keys(self._models, keys, layouts)

    def _release_after(
        self, transfer: Task[_T], objects: list[MemoryObj], buffers: list[memoryview]
    ) -> Future[_T]:
        """Start `transfer`, and release the guard's hold on the objects when it ends.

        Those that are still busy stay held until the gateway releases them, which it may never do.
        """

        async def release_later(busy: list[bool]) -> None:
            if await self._store.wait_until_released(list(compress(buffers, busy))):
                self._guard.release(list(compress(objects, busy)))

        async def task() -> _T:
            try:
                return await transfer
            finally:
                busy = [self._store.is_busy([buffer]) for buffer in buffers]
                self._guard.release([obj for obj, is_busy in zip(objects, busy, strict=True) if not is_busy])
                if any(busy):
                    self._store.submit(release_later(busy))

        return self._store.submit(task())

    # Management

    @contextmanager
    def suspend_transfers(self) -> Iterator[None]:
        """End the running transfers, and fail new ones until the context exits.

        Entering blocks while the loads are cancelled and the stores get `io_timeout` to finish.
        """
        with self._submit_lock:
            self._suspensions += 1
        try:
            loads = self._running_loads.copy()
            for transfer in loads.values():
                self._store.cancel(transfer)
            self._store.flush_stores()
            wait(loads, 2 * self._options.io_timeout)
            yield
        finally:
            with self._submit_lock:
                self._suspensions -= 1

    def reset(self) -> None:
        """Switch to keys that nobody else has, because the engine may be about to load other weights."""
        self._models = ModelFingerprints(secrets.token_hex())
        logger.info("akv: after a reset, this server shares no chunks until /cache/clear or a restart")

    def clear(self) -> None:
        """Clear the namespace, and share chunks with other servers again. It blocks like `BlockStore.clear`.

        With an untested LMCache release, it only logs a warning.
        """
        if not may_clear_namespace("LMCache", lmcache.__version__):
            return
        self._store.clear()
        self._models = ModelFingerprints(str(self._options.model_id))

    def delete(self, keys: list[ObjectKey]) -> None:
        """Refuse, because the inherited method would report success.

        Raises:
            NotImplementedError: Always. A key alone lacks the chunk's layout, which its key in akv covers.
        """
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
        """Add `increments` and the block store's own counts to the totals. Only for the store's tasks."""
        samples = self._store.stats.drain()
        for name in COUNTERS:
            self._totals[name] += increments.get(name, 0) + int(sum(samples.get(name, ())))
        for name in HISTOGRAMS.keys() & samples.keys():
            self._totals[f"{name}_sum"] += sum(samples[name])
            self._totals[f"{name}_count"] += len(samples[name])

    def close(self) -> None:
        """End the transfers as `suspend_transfers` does, disconnect, and close the eventfds."""
        with self.suspend_transfers():
            self._store.close()
        for results in (self._lookups, self._loads, self._stores):
            results.close()
