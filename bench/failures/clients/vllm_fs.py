"""vLLM's own filesystem tier with default settings, polled as its scheduler polls it."""

from __future__ import annotations

import itertools
import mmap
import threading
import time
from collections.abc import Callable
from typing import TypeVar

import numpy as np
from vllm.v1.kv_offload import config
from vllm.v1.kv_offload.base import LookupResult, OffloadKey, ReqContext, ScheduleEndContext, make_offload_key
from vllm.v1.kv_offload.tiering.base import JobResult, ParentContext
from vllm.v1.kv_offload.tiering.factory import SecondaryTierFactory
from vllm.v1.kv_offload.tiering.manager import TieringTransferJob
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec

from bench.failures.clients.base import MEMORY_BYTES, SLOTS, PrefixCache
from bench.failures.workload import BLOCK_BYTES, BLOCKS

_STEP_SECONDS = 0.01
# Stalled requests poll less often. Otherwise hundreds of them would saturate the CPU.
_STALLED_AFTER_SECONDS = 1.0
_STALLED_STEP_SECONDS = 0.25
_BLOCK_TOKENS = 16

T = TypeVar("T")


def _single_gpu_spec() -> TieringOffloadingSpec:
    sizes = ("world_size", "local_world_size", "tp_size", "pp_size", "pcp_size", "dcp_size")
    parallel = config.OffloadingParallelConfig(
        **dict.fromkeys(sizes, 1),
        rank=0,
        data_parallel_index=0,
        data_parallel_size=1,
        data_parallel_rank_local=None,
        is_parallelism_agnostic=False,
    )
    return TieringOffloadingSpec(
        config.OffloadingConfig(
            groups=(config.OffloadingGroupConfig(_BLOCK_TOKENS, ("layer",), group_id=0),),
            worker_kv_bytes_per_block=BLOCK_BYTES,
            enable_kv_cache_events=False,
            extra_config={"cpu_bytes_to_use": MEMORY_BYTES},
            engine_id="bench",
            model=config.OffloadingModelConfig("bench", "bfloat16"),
            cache=config.OffloadingCacheConfig(_BLOCK_TOKENS, blocks_per_chunk=1),
            parallel=parallel,
        )
    )


class Cache(PrefixCache):
    def __init__(self, root: str) -> None:
        self.memory = memoryview(mmap.mmap(-1, MEMORY_BYTES))
        pool = self.memory.cast("B", (SLOTS * BLOCKS, BLOCK_BYTES))
        settings = {"type": "fs", "root_dir": root}
        self._lock = threading.Lock()  # vLLM never enters a tier from two threads at once.
        parent = ParentContext(self._lock, pool)
        self._tier = SecondaryTierFactory.create_secondary_tier(settings, parent, _single_gpu_spec())
        self._ids = itertools.count()
        self._finished: dict[int, JobResult] = {}

    def load(self, keys: list[bytes], slot: int, after_lookup: Callable[[], None]) -> int:
        context, chunks = ReqContext(str(next(self._ids))), [make_offload_key(key, 0) for key in keys]
        count = self._step_until(lambda: self._look_up(chunks, context))
        after_lookup()
        if count:
            result = self._transfer(chunks[:count], slot, context, load=True)
            count = count if result.success else len(result.successful_keys or ())
        with self._lock:
            self._tier.on_request_finished(context)
        return count

    def store(self, keys: list[bytes], slot: int) -> bool:
        context, chunks = ReqContext(str(next(self._ids))), [make_offload_key(key, 0) for key in keys]
        return bool(self._transfer(chunks, slot, context, load=False).success)

    def _look_up(self, chunks: list[OffloadKey], context: ReqContext) -> int | None:
        results = [self._tier.lookup(chunk, context) for chunk in chunks]
        if LookupResult.RETRY in results:
            return None
        return [*results, LookupResult.MISS].index(LookupResult.MISS)

    def _transfer(self, chunks: list[OffloadKey], slot: int, context: ReqContext, *, load: bool) -> JobResult:
        chunk_ids = slot * BLOCKS + np.arange(len(chunks))
        job = TieringTransferJob(
            next(self._ids),
            context,
            chunks,
            is_promotion=load,
            alloc_fn=(lambda *_: (chunks, chunk_ids)) if load else None,
            chunk_ids=None if load else chunk_ids,
        )
        with self._lock:
            (self._tier.submit_load if load else self._tier.submit_store)(job)
        return self._step_until(lambda: self._finished.pop(job.job_id, None))

    def _step_until(self, poll: Callable[[], T | None]) -> T:
        """Run scheduler steps until `poll` returns a result. There is no timeout, as in vLLM's tier."""
        stalled_at = time.monotonic() + _STALLED_AFTER_SECONDS
        while True:
            with self._lock:
                self._finished |= {result.job_id: result for result in self._tier.get_finished_jobs()}
                result = poll()
                self._tier.on_schedule_end(ScheduleEndContext((), (), ()))
            if result is not None:
                return result
            time.sleep(_STEP_SECONDS if time.monotonic() < stalled_at else _STALLED_STEP_SECONDS)
