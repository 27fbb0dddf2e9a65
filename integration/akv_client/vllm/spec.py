"""Gives vLLM's offloading framework the manager and the worker that suit the pool."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from vllm.v1.kv_offload.base import OffloadingCounterMetadata, OffloadingHistogramMetadata, OffloadingSpec
from vllm.v1.kv_offload.config import OffloadingConfig
from vllm.v1.kv_offload.cpu.gpu_worker import CPUOffloadingWorker
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec

from akv_client.connector.stats import COUNTERS, HISTOGRAMS, LATENCY_BUCKETS
from akv_client.connector.store import BlockStore
from akv_client.vllm.index import ChunkIndex
from akv_client.vllm.pool import Pool
from akv_client.vllm.staged import StagedManager, StagedWorker
from akv_client.vllm.tier import PoolManager


class AkvSpec(OffloadingSpec):
    """Offloading through `pool`. The scheduler's instance needs the `slice_ids` of all workers."""

    def __init__(
        self, config: OffloadingConfig, pool: Pool, store: BlockStore, slice_ids: Sequence[bytes] = ()
    ) -> None:
        super().__init__(config)
        self.pool, self.store = pool, store
        self.index = ChunkIndex(store, config, slice_ids)
        self.replicated_layout = config.replicated_layout and not pool.slice_id

    @classmethod
    def build_metric_definitions(cls, extra_config: dict[str, Any]) -> dict[str, Any]:
        definitions = dict(TieringOffloadingSpec.build_metric_definitions({}))
        for name, text in COUNTERS.items():
            definitions[f"vllm:akv_{name}"] = OffloadingCounterMetadata(text)
        for name, text in HISTOGRAMS.items():
            definitions[f"vllm:akv_{name}"] = OffloadingHistogramMetadata(text, buckets=LATENCY_BUCKETS)
        return definitions

    def get_manager(self) -> Any:
        return StagedManager(self.index) if self.pool.slice_id else PoolManager(self)

    def get_worker(self, kv_caches: Any) -> Any:
        pool, rank, workers = self.pool, self.config.parallel.rank, self.config.parallel.world_size
        if pool.slice_id:
            return StagedWorker(self.store, pool, kv_caches, is_writer=int(pool.slice_id) == rank)
        if pool.canonical or self.replicated_layout:
            region = pool.map(slot=0, populate_shard=(rank, workers))
        else:
            region = pool.map(rank, workers)
        return CPUOffloadingWorker(kv_caches, 1, pool.chunks, region, canonical_layout=pool.canonical)
