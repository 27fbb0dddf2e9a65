"""Chooses the host memory through which blocks pass between the device and the gateway.

vLLM moves a chunk at a time, which is one block of one KV cache group. A pool is a memfd, so it does not
depend on the size of /dev/shm, and it disappears with the engine's processes.
"""

from __future__ import annotations

import copy
import mmap
import os
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import psutil
import torch
from vllm.config import VllmConfig, get_current_vllm_config
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.canonical_mapping import (
    derive_canonical_mappings,
)
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.config import build_offloading_config
from vllm.distributed.parallel_state import get_pcp_group, get_pp_group, get_tp_group
from vllm.logger import init_logger
from vllm.utils.math_utils import cdiv, round_up
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.kv_offload.config import OffloadingConfig
from vllm.v1.kv_offload.cpu.shared_offload_region import SharedOffloadRegion

from akv_client._memory.memfd import create_sealed
from akv_client.vllm.identity import UnsupportedError

logger = init_logger("vllm.akv")

# Upper bounds of the automatic sizes, because pinning memory delays the engine's start.
_SHARED_BYTES, _STAGING_BYTES = 128 << 30, 8 << 30
_CONCURRENT_RESTORES = 4
# Per cgroup version: the controller, its limit, and its statistics of memory that cannot be reclaimed.
_CGROUPS = {
    "": ("memory.max", "anon", "shmem"),
    "memory": ("memory.limit_in_bytes", "total_rss", "total_shmem"),
}


@dataclass(frozen=True)
class Pool:
    """A pool of host memory.

    Attributes:
        path: Opens the pool from any process of this node.
        chunk_bytes: The size of a chunk, and so of a value in akv.
        slice_id: Empty if all workers share the pool. Otherwise the pool stages one worker's slice of each
            chunk, and this names the slice. Workers with identical KV, as with MLA, use the same name.
        canonical: True if a chunk's bytes do not depend on the tensor parallel size.
    """

    path: str
    chunks: int
    chunk_bytes: int
    slice_id: bytes = b""
    canonical: bool = False

    @classmethod
    def create(cls, chunks: int, chunk_bytes: int, **fields: Any) -> Pool:
        """Allocate a pool for the rest of this process's life."""
        fd = create_sealed("akv-pool", chunks * round_up(chunk_bytes, mmap.PAGESIZE))
        return cls(f"/proc/{os.getpid()}/fd/{fd}", chunks, chunk_bytes, **fields)

    def map(self, slot: int | None = None, slots: int = 1, **options: Any) -> SharedOffloadRegion:
        """Map the pool for a worker that owns one of a chunk's equal `slots`, or for the scheduler."""
        stride = round_up(self.chunk_bytes, mmap.PAGESIZE)
        return SharedOffloadRegion(
            "", self.chunks, slot, stride, self.chunk_bytes // slots, mmap_path=self.path, **options
        )

    def buffers(self, memory: memoryview, chunk_ids: Any) -> list[memoryview]:
        """Return the given chunks of the mapped pool."""
        stride = memory.nbytes // self.chunks
        return [memory[int(chunk) * stride :][: self.chunk_bytes] for chunk in chunk_ids]


def offloading_config(
    config: VllmConfig, kv_config: KVCacheConfig, options: dict[str, Any], canonical: bool
) -> OffloadingConfig:
    """Describe the engine to the offloading framework."""
    config, transfer = copy.copy(config), config.kv_transfer_config
    access_mode = "read" * transfer.is_kv_consumer + "write" * transfer.is_kv_producer
    extra = {**options, "access_mode": access_mode, "canonical_layout": canonical}
    config.kv_transfer_config = replace(transfer, kv_connector_extra_config=extra)
    return build_offloading_config(config, kv_config)


def host_memory(cgroup_root: Path = Path("/sys/fs/cgroup")) -> tuple[int, int]:
    """Return this process's memory limit and the free part of it in bytes. The page cache counts as free."""
    limit, free = psutil.virtual_memory()[:2]
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controller, own = line.split(":", 2)
        for group in (Path(own[1:]), *Path(own[1:]).parents) if controller in _CGROUPS else ():
            directory, (limit_file, *used) = cgroup_root / controller / group, _CGROUPS[controller]
            with suppress(OSError, ValueError):  # Not mounted, or the limit is "max".
                maximum = int((directory / limit_file).read_text())
                stats = dict(map(str.split, (directory / "memory.stat").read_text().splitlines()))
                limit = min(limit, maximum)
                free = min(free, maximum - sum(int(stats.get(name, 0)) for name in used))
    return limit, max(0, free)


def plan_pool(config: VllmConfig, kv_config: KVCacheConfig, kv_caches: Any, options: dict[str, Any]) -> Pool:
    """Choose and allocate this worker's pool. All workers of the engine must call this together.

    The workers share one pool if they are on one node and it holds a few of the longest requests, because
    vLLM restores a request only once all its chunks are in the pool. Otherwise each worker streams its slice.

    Raises:
        UnsupportedError: Workers would stream, and vLLM would fail a request whose load fails.
    """
    parallel, offloading = config.parallel_config, offloading_config(config, kv_config, options, True)
    # Pipeline stages differ in their number of layers.
    stages = [stage.bytes_per_block for stage in kv_config.pipeline_stages]
    worker_bytes = max([offloading.worker_kv_bytes_per_block, *stages])
    chunk_bytes, canonical = worker_bytes * parallel.world_size, False
    if offloading.parallel.is_parallelism_agnostic and offloading.kv_cache_layout == "LBHNC":
        mappings = derive_canonical_mappings(config, kv_config, kv_caches).values()
        if canonical := all(mapping.parallelism_agnostic for mapping in mappings):
            slices = max(m.canonical_page_size_bytes // m.local_page_size_bytes for m in mappings)
            chunk_bytes = worker_bytes * slices
    if not canonical and offloading_config(config, kv_config, options, False).replicated_layout:
        chunk_bytes = worker_bytes

    # The choice depends only on the limit, so that equal replicas choose alike and can share blocks.
    # vLLM hides a dense model's data parallel size from its engines, so the node's devices count too.
    engines = max(parallel.data_parallel_size_local, torch.accelerator.device_count() // parallel.world_size)
    limit, free = (size // max(1, engines) for size in host_memory())
    requested = options["cpu_bytes_to_use"]
    budget = requested or min(limit // 4, free // 2)
    longest = restored_chunks(offloading, config.model_config.max_model_len)
    needed = min(kv_config.num_blocks, _CONCURRENT_RESTORES * longest)
    one_node = parallel.nnodes_within_dp == 1 and parallel.distributed_executor_backend in ("uni", "mp")
    # In a MultiConnector, only the top level's policy counts.
    recomputes = get_current_vllm_config().kv_transfer_config.kv_load_failure_policy == "recompute"
    if one_node and ((requested or limit // 4) >= needed * chunk_bytes or not recomputes):
        # Twice the device's cache leaves room for as many waiting stores as restores.
        useful = max(needed, min(2 * kv_config.num_blocks, _SHARED_BYTES // chunk_bytes))
        chunks = max(1, requested // chunk_bytes if requested else min(budget // chunk_bytes, useful))
        pool = None
        if parallel.rank == 0:
            pool = Pool.create(chunks, chunk_bytes, canonical=canonical)
            logger.info(
                "akv: host pool of %.1f MiB; a request of max_model_len needs %.1f MiB",
                chunks * chunk_bytes / 2**20,
                longest * chunk_bytes / 2**20,
            )
        for group in (get_tp_group(), get_pcp_group(), get_pp_group()):
            pool = group.broadcast_object(pool)
        assert pool is not None
        return pool

    if not recomputes:
        raise UnsupportedError(
            "failing requests on a cache fault", 'set "kv_load_failure_policy": "recompute" on MultiConnector'
        )
    chunks = budget // parallel.local_world_size // worker_bytes
    chunks = max(
        2, chunks if requested else min(chunks, _STAGING_BYTES // worker_bytes, 2 * kv_config.num_blocks)
    )
    reason = "too little host memory for a pool" if one_node else "workers may span nodes"
    logger.info("akv: %s; staging buffer of %.1f MiB per worker", reason, chunks * worker_bytes / 2**20)
    replicas = kv_config.kv_tp_replicas if parallel.prefill_context_parallel_size == 1 else 1
    return Pool.create(chunks, worker_bytes, slice_id=b"%d" % (parallel.rank // replicas * replicas))


def restored_chunks(config: OffloadingConfig, tokens: int) -> int:
    """Count the chunks that the restore of a prompt loads, at most."""
    counts = [(cdiv(tokens, group.tokens_per_block), group) for group in config.groups]
    return sum(min(count, (group.sliding_window_size_in_chunks or count) + 1) for count, group in counts)
