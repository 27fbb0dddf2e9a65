"""Chooses an engine's I/O path, and allocates its host memory."""

from __future__ import annotations

import re
from dataclasses import dataclass

import torch
from vllm.config import VllmConfig, get_current_vllm_config
from vllm.distributed.parallel_state import get_pcp_group, get_pp_group, get_tp_group
from vllm.logger import init_logger
from vllm.platforms import current_platform
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.kv_offload.config import OffloadingConfig

from akv_client.host_memory.budget import MemoryBudget
from akv_client.host_memory.growth import Growth
from akv_client.host_memory.rows import HostBuffer
from akv_client.host_memory.share import Share, engine_share, memory_limits
from akv_client.transfer.block_store import BlockStore
from akv_client.vllm.layout import Sharding, canonical_sharding, geometry_of, rank_sharding
from akv_client.vllm.paths.base import IOPath
from akv_client.vllm.paths.pinning import can_pin_in_background
from akv_client.vllm.paths.pool import PoolPath
from akv_client.vllm.paths.staged import StagedPath
from akv_client.vllm.support import UnsupportedError

logger = init_logger("vllm.akv")

_MIB = 1 << 20
_MIG_SLICES = 7  # The most that a GPU has.


@dataclass(frozen=True)
class PathPlan:
    """A worker's choice, which it sends to the scheduler."""

    path_class: type[IOPath]
    sharding: Sharding
    buffer: HostBuffer

    def open(self, offloading: OffloadingConfig, store: BlockStore) -> IOPath:
        """Create the path in this process."""
        return self.path_class(offloading, store, self.sharding, self.buffer)


def plan_path(
    config: VllmConfig,
    offloading: OffloadingConfig,
    kv_config: KVCacheConfig,
    kv_caches: dict[str, torch.Tensor],
    requested_bytes: int,
) -> PathPlan:
    """Choose a pool if the workers are on one node and it fits, and otherwise staging buffers.

    All workers of the engine must call this together.

    Args:
        config: The engine's configuration.
        offloading: The result of `offloading_config`.
        kv_config: The KV cache groups and the device's number of blocks.
        kv_caches: This worker's KV tensors by layer name.
        requested_bytes: Host memory for the engine's workers on one node, or 0 for an automatic size.

    Returns:
        The plan, with its memory allocated: the pool that all workers share, or this worker's own buffer.

    Raises:
        UnsupportedError: The engine needs staging buffers, and vLLM would fail a request whose load fails.
    """
    parallel = config.parallel_config
    share = _engine_share(config)
    budget = MemoryBudget(
        share=share.size,
        free=min(limit.free for limit in memory_limits()),
        requested=requested_bytes,
        device_chunks=kv_config.num_blocks,
        request_chunks=geometry_of(offloading).chunks_to_restore(config.model_config.max_model_len),
    )
    if not requested_bytes and parallel.rank == 0:
        logger.info(
            "akv: this engine's share of host memory is %s, and %.1f GiB are free; "
            "set cpu_bytes_to_use to choose how much akv takes",
            share,
            budget.free / (1 << 30),
        )
    by_rank = rank_sharding(offloading, kv_config)
    pooled = canonical_sharding(config, offloading, kv_config, kv_caches) or by_rank
    one_node = parallel.nnodes_within_dp == 1 and parallel.distributed_executor_backend in ("uni", "mp")
    # In a MultiConnector, only the top level's policy counts.
    top_level = get_current_vllm_config().kv_transfer_config
    recomputes = top_level is not None and top_level.kv_load_failure_policy == "recompute"
    if one_node:
        # One worker decides for all, because they may see different devices.
        creates = parallel.rank == 0 and (budget.fits_pool(pooled.chunk_bytes) or not recomputes)
        pool = _create_pool(budget, pooled.chunk_bytes, parallel.world_size) if creates else None
        for group in (get_tp_group(), get_pcp_group(), get_pp_group()):
            pool = group.broadcast_object(pool)
        if pool:
            return PathPlan(PoolPath, pooled, pool)
    if not recomputes:
        raise UnsupportedError(
            "failing requests on a cache fault", 'set "kv_load_failure_policy": "recompute" on MultiConnector'
        )

    rows = budget.staging_slices(by_rank.slice_bytes, parallel.local_world_size)
    reason = "too little host memory for a pool" if one_node else "workers may span nodes"
    logger.info("akv: %s; staging buffer of %.1f MiB per worker", reason, rows * by_rank.slice_bytes / _MIB)
    # A worker can stage a canonical chunk only if it holds all of it.
    same_bytes = (pooled.slices, pooled.slice_bytes) == (by_rank.slices, by_rank.slice_bytes)
    if one_node and not same_bytes and parallel.rank == 0:
        logger.warning(
            "akv: this engine shares no blocks with replicas that have enough memory for a pool; "
            "give all replicas the same memory limit, or the same cpu_bytes_to_use"
        )
    return PathPlan(
        StagedPath, pooled if same_bytes else by_rank, HostBuffer.create(rows, by_rank.slice_bytes)
    )


def _engine_share(config: VllmConfig) -> Share:
    parallel = config.parallel_config
    workers: int = parallel.local_world_size
    if current_platform.is_cpu():
        return engine_share(workers, known_gpus=0)
    # An engine that leaves room on its GPUs for others like it must leave them host memory too.
    gpus: float = workers / int(1 / config.cache_config.resolved_gpu_memory_utilization)
    if current_platform.is_cuda() and (mig := re.search(r"MIG.*?(\d)g\.", torch.cuda.get_device_name())):
        gpus *= int(mig[1]) / _MIG_SLICES
    known_gpus = max(torch.accelerator.device_count(), workers * max(1, parallel.data_parallel_size_local))
    return engine_share(gpus, known_gpus)


def _create_pool(budget: MemoryBudget, chunk_bytes: int, workers: int) -> HostBuffer:
    can_grow = can_pin_in_background()
    rows = budget.pool_chunks(chunk_bytes, delays_start=not can_grow)
    growth = None
    if can_grow:
        growth = Growth.create(
            rows,
            chunk_bytes,
            request_rows=budget.request_chunks,
            workers=workers,
            keeps_reserve=not budget.requested,
        )
    pool = HostBuffer.create(rows, chunk_bytes, growth)
    logger.info(
        "akv: host pool of %.1f MiB, of which %.1f MiB are ready at the start; "
        "a request of max_model_len needs %.1f MiB",
        rows * chunk_bytes / _MIB,
        pool.first_rows * chunk_bytes / _MIB,
        budget.request_chunks * chunk_bytes / _MIB,
    )
    return pool
