"""The connector's scheduler half: looks prompts up and decides which blocks to load and store."""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass

from vllm.config import VllmConfig
from vllm.v1.core.kv_cache_manager import KVCacheManager
from vllm.v1.core.kv_cache_utils import KVCacheBlock
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.request import Request, RequestStatus

from akv_client.connector.keys import fingerprint
from akv_client.connector.store import BlockStore
from akv_client.vllm.identity import RequestHasher, describe_model, layer_specs
from akv_client.vllm.messages import StepTransfers, Transfer, WorkerLayout

_LOOKUP_THREADS = 4
# Seconds per step that the scheduler waits for new lookups. A lookup that misses a step waits for a whole
# forward pass, which takes far longer.
_LOOKUP_GRACE = 0.002


@dataclass
class _Admission:
    """A request's state from its arrival, or its latest preemption, onwards.

    Attributes:
        lookup: Resolves to the number of leading blocks that akv holds.
        num_preemptions: The request's preemption count when this state was created.
        local_blocks: Leading blocks found in vLLM's own prefix cache.
        stored_blocks: Leading blocks that akv holds or that a store has been started for.
    """

    request: Request
    hashes: list[bytes]
    lookup: Future[int]
    num_preemptions: int
    local_blocks: int = 0
    stored_blocks: int = 0
    lookup_awaited: bool = False
    load_attempted: bool = False


@dataclass
class _PendingStore:
    pinned: list[KVCacheBlock]
    remaining_workers: int


class TransferScheduler:
    """Plans transfers for the workers.

    A store holds a reference on its blocks until every worker has finished with them, so they are not
    overwritten when their request finishes, is aborted or is preempted. vLLM itself keeps the destination
    of a load until the workers report it finished.
    """

    def __init__(
        self,
        config: VllmConfig,
        kv_config: KVCacheConfig,
        cache: KVCacheManager,
        store: BlockStore,
        workers: Sequence[WorkerLayout],
    ) -> None:
        self._cache = cache
        self._store = store
        self._loads_enabled = config.kv_transfer_config.is_kv_consumer
        self._stores_enabled = config.kv_transfer_config.is_kv_producer
        self._block_size: int = next(iter(layer_specs(kv_config.kv_cache_groups[0]).values())).block_size
        self._num_workers = len(workers)
        self._shards = {worker.shard for worker in workers}
        self.fingerprint = fingerprint([describe_model(config, store.options.model_id), workers])
        self._hasher = RequestHasher(config, self._block_size, self.fingerprint)
        self._lookups = ThreadPoolExecutor(_LOOKUP_THREADS, "akv-lookup")
        self._grace_deadline: float | None = None
        self._admissions: dict[str, _Admission] = {}
        self._pending_stores: dict[int, _PendingStore] = {}
        self._store_ids = itertools.count()
        self._step = StepTransfers()

    def admit(self, request: Request) -> _Admission:
        """Start the request's lookup, unless one has been started since it was last preempted."""
        admission = self._admissions.get(request.request_id)
        if admission is None or admission.num_preemptions != request.num_preemptions:
            hashes: list[bytes] = []
            self._hasher.extend(hashes, request, request.num_tokens)
            deadline = time.monotonic() + self._store.options.lookup_timeout
            lookup = self._lookups.submit(self._look_up, tuple(hashes), deadline)
            admission = _Admission(request, hashes, lookup, request.num_preemptions)
            self._admissions[request.request_id] = admission
        return admission

    def _look_up(self, hashes: Sequence[bytes], deadline: float) -> int:
        if not hashes:
            return 0
        # Blocks that vLLM still holds are included: if the cards lost them, they must be stored again.
        found = self._store.match_prefix([shard.keys(hashes) for shard in self._shards], deadline)
        self._store.stats.record("lookup_blocks", len(hashes))
        self._store.stats.record("hit_blocks", found)
        return found

    def loadable_tokens(self, request: Request, local_tokens: int) -> int | None:
        """Return the number of tokens that akv can add to `local_tokens`, or None during the lookup."""
        admission = self.admit(request)
        # vLLM calls again after a load has failed completely. Offering the same blocks could loop forever.
        if admission.load_attempted or not admission.hashes:
            return 0
        if not admission.lookup_awaited:
            admission.lookup_awaited = True
            self._grace_deadline = self._grace_deadline or time.monotonic() + _LOOKUP_GRACE
            wait([admission.lookup], max(0.0, self._grace_deadline - time.monotonic()))
        if not admission.lookup.done():
            return None
        admission.stored_blocks = admission.lookup.result()
        admission.local_blocks = local_tokens // self._block_size
        if not self._loads_enabled:
            return 0
        # The last token is always computed, because sampling needs its logits.
        usable: int = min(admission.stored_blocks * self._block_size, request.num_tokens - 1)
        return max(0, usable - local_tokens)

    def start_load(self, request: Request, block_ids: list[int], num_tokens: int) -> None:
        """Load the `num_tokens` that follow the local hit. `block_ids` are all of the request's blocks."""
        admission = self._admissions[request.request_id]
        admission.load_attempted = True
        start = admission.local_blocks
        end = start + math.ceil(num_tokens / self._block_size)
        self._step.loads[request.request_id] = Transfer(admission.hashes[start:end], block_ids[start:end])

    def plan_step(self, output: SchedulerOutput) -> StepTransfers:
        """Add stores for the prompt blocks that this step completes, and return the step's transfers."""
        for request_id, scheduled in output.num_scheduled_tokens.items():
            if admission := self._admissions.get(request_id):
                computed = admission.request.num_computed_tokens
                # Blocks that are being recomputed after a failed load may be gone from the cards.
                admission.stored_blocks = min(admission.stored_blocks, (computed + 1) // self._block_size)
                self._start_store(admission, computed + scheduled)
        step, self._step = self._step, StepTransfers()
        self._grace_deadline = None
        return step

    def finish_request(self, request: Request) -> None:
        """Store the generated blocks, which the next turn of a chat starts with, and forget the request."""
        admission = self._admissions.pop(request.request_id, None)
        # An aborted request may count tokens as computed that are still being loaded.
        if admission and request.status in (
            RequestStatus.FINISHED_STOPPED,
            RequestStatus.FINISHED_LENGTH_CAPPED,
        ):
            computed = min(request.num_computed_tokens, request.num_tokens - 1)
            self._hasher.extend(admission.hashes, request, computed)
            self._start_store(admission, computed)

    def _start_store(self, admission: _Admission, num_tokens: int) -> None:
        start, end = admission.stored_blocks, min(num_tokens // self._block_size, len(admission.hashes))
        if end <= start or not self._stores_enabled or not self._store.available:
            return
        blocks = list(self._cache.get_blocks(admission.request.request_id).blocks[0][start:end])
        self._cache.block_pool.touch(blocks)
        store_id = next(self._store_ids)
        self._pending_stores[store_id] = _PendingStore(blocks, self._num_workers)
        self._step.stores[store_id] = Transfer(admission.hashes[:end], [block.block_id for block in blocks])
        admission.stored_blocks = end

    def finish_stores(self, store_ids: Sequence[int]) -> None:
        """Count workers' reports, and unpin the blocks of each store that all workers have reported."""
        for store_id in store_ids:
            pending = self._pending_stores[store_id]
            pending.remaining_workers -= 1
            if not pending.remaining_workers:
                del self._pending_stores[store_id]
                # Tail first, so that vLLM evicts the end of a prompt before its start.
                self._cache.block_pool.free_blocks(reversed(pending.pinned))

    @property
    def has_pending_stores(self) -> bool:
        return bool(self._pending_stores)

    @property
    def will_free_blocks(self) -> bool:
        """True if a store holds the last reference to a block."""
        return any(pending.pinned[-1].ref_cnt == 1 for pending in self._pending_stores.values())

    def reset(self, private_keys: bool) -> None:
        """Forget all lookups, and optionally switch to keys that no other engine uses."""
        if private_keys:
            self._hasher.randomize()
        self._admissions.clear()

    def close(self) -> None:
        self._lookups.shutdown(cancel_futures=True)
