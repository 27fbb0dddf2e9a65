"""The connector's worker half: moves blocks between the KV cache and akv on background threads."""

from __future__ import annotations

import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import torch
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.utils import get_current_attn_backends
from vllm.distributed.parallel_state import get_pp_group, get_tp_group
from vllm.logger import init_logger
from vllm.v1.kv_cache_interface import KVCacheConfig

from akv_client.connector.keys import Shard, fingerprint
from akv_client.connector.staging import StagingPool
from akv_client.connector.store import BlockStore
from akv_client.vllm.device import PagedCache, init_copy_thread
from akv_client.vllm.identity import describe_platform
from akv_client.vllm.messages import StepTransfers, Transfer, WorkerLayout

logger = init_logger("vllm.akv")

_LOAD_THREADS = 4
# One slab per thread, and spares for slabs that the gateway has not released after a timeout.
_SLABS = 8

# Block ids, and a future for the number of leading ones that were transferred.
_Job = tuple[list[int], Future[int]]


def _failed_blocks(job: _Job) -> list[int]:
    block_ids, future = job
    if error := future.exception():
        logger.error("akv: transfer of %d blocks failed", len(block_ids), exc_info=error)
        return block_ids
    return block_ids[future.result() :]


class TransferWorker:
    """Runs one rank's loads and stores.

    The gateway accesses only staging memory. A block reaches the KV cache after it has been verified, and
    a request that times out cannot write to the KV cache later.
    """

    def __init__(
        self,
        config: VllmConfig,
        kv_config: KVCacheConfig,
        kv_caches: dict[str, torch.Tensor],
        store: BlockStore,
    ) -> None:
        self._store = store
        self._cache = PagedCache(kv_config, kv_caches)
        self._staging = StagingPool(
            store.client, store.options.staging_bytes, self._cache.block_bytes, _SLABS
        )
        self._cache.pin(self._staging.memory)
        tensor_index, replica = divmod(get_tp_group().rank_in_group, kv_config.kv_tp_replicas)
        self._is_writer = replica == 0
        backends = sorted(backend.get_name() for backend in get_current_attn_backends(config))
        self.layout = WorkerLayout(
            Shard(get_pp_group().rank_in_group, tensor_index),
            fingerprint([describe_platform(), backends, self._cache.layout]),
        )
        self._load_threads = ThreadPoolExecutor(_LOAD_THREADS, "akv-load", init_copy_thread)
        # Stores run in order, because the gateway places blocks on the card that holds their prefix.
        self._store_thread = ThreadPoolExecutor(1, "akv-store", init_copy_thread)
        self._loads: dict[str, list[_Job]] = {}
        self._stores: dict[int, _Job] = {}
        self._invalid_blocks: set[int] = set()

    def start(self, step: StepTransfers) -> None:
        """Queue a step's transfers. Call this after the step's forward pass has been launched."""
        if not step.loads and not step.stores:
            return
        forward_done = self._cache.record_event()
        deadline = time.monotonic() + self._store.options.transfer_timeout
        for request_id, load in step.loads.items():
            self._loads[request_id] = self._start_load(load, forward_done, deadline)
        for store_id, store in step.stores.items():
            future = self._store_thread.submit(self._store_blocks, store, forward_done, deadline)
            self._stores[store_id] = store.block_ids, future

    def _start_load(self, load: Transfer, forward_done: Any, deadline: float) -> list[_Job]:
        """Split a load into batches that run in parallel, so that reads overlap copies to the device."""
        keys = self.layout.shard.keys(load.hashes)
        failed = threading.Event()  # vLLM recomputes everything after the first missing block.

        def load_batch(batch: slice) -> int:
            block_ids, loaded = load.block_ids[batch], 0
            with self._staging.lease() as slab:
                if slab is not None and not failed.is_set():
                    loaded = self._store.load(
                        keys[batch], self._staging.split(slab, len(block_ids)), deadline
                    )
                    if loaded:
                        self._cache.write(block_ids[:loaded], slab, forward_done)
            if loaded < len(block_ids):
                failed.set()
            return loaded

        size = self._staging.slab_blocks
        batches = [slice(start, start + size) for start in range(0, len(keys), size)]
        return [(load.block_ids[batch], self._load_threads.submit(load_batch, batch)) for batch in batches]

    def _store_blocks(self, transfer: Transfer, forward_done: Any, deadline: float) -> int:
        if not self._is_writer:
            return len(transfer.block_ids)
        keys = self.layout.shard.keys(transfer.hashes)
        first = len(keys) - len(transfer.block_ids)
        # Another request or engine may have stored a shared prefix since this request's lookup.
        position = max(first, self._store.match_prefix([keys], deadline))
        with self._staging.lease() as slab:
            while slab is not None and position < len(keys) and self._store.available:
                end = min(position + self._staging.slab_blocks, len(keys))
                self._cache.read(transfer.block_ids[position - first : end - first], slab, forward_done)
                buffers = self._staging.split(slab, end - position)
                position += self._store.store(keys[position:end], buffers, keys[:position], deadline)
                if position < end:
                    break
        return position - first

    def take_finished_loads(self) -> set[str]:
        """Return the requests whose blocks are no longer being written, successfully or not."""
        finished = {
            request_id for request_id, jobs in self._loads.items() if all(future.done() for _, future in jobs)
        }
        for request_id in finished:
            failed = [block_id for job in self._loads.pop(request_id) for block_id in _failed_blocks(job)]
            self._invalid_blocks.update(failed)
            self._store.stats.record("load_failed_blocks", len(failed))
        return finished

    def take_invalid_blocks(self) -> set[int]:
        """Return the blocks that finished loads did not fill."""
        invalid, self._invalid_blocks = self._invalid_blocks, set()
        return invalid

    def take_finished_stores(self) -> list[int]:
        """Return the stores whose blocks are no longer being read, successfully or not."""
        finished = [store_id for store_id, (_, future) in self._stores.items() if future.done()]
        for store_id in finished:
            self._store.stats.record("store_failed_blocks", len(_failed_blocks(self._stores.pop(store_id))))
        return finished

    def close(self) -> None:
        """Drop queued loads and finish queued stores, which takes at most `transfer_timeout`."""
        self._load_threads.shutdown(cancel_futures=True)
        self._store_thread.shutdown()
        self._cache.unpin()
