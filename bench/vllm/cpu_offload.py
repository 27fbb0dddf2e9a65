"""Lets `OffloadingConnector` run without a GPU. Imported by vLLM, in the engine's environment.

Only the CUDA copy between the KV cache and the host pool is replaced. The scheduler, the pool and the
secondary tiers are vLLM's own.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from vllm.v1.kv_offload.base import CanonicalKVCaches, OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.shared_offload_region import SharedOffloadRegion
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec


class MemcpyWorker(OffloadingWorker):
    """Copies synchronously. Supports one KV cache group and one block per chunk."""

    def __init__(self, kv_caches: CanonicalKVCaches, region: SharedOffloadRegion) -> None:
        self._region = region
        self._cache = [layer.tensor.numpy() for layer in kv_caches.tensors]
        self._pool = [
            region.create_next_worker_view(layer.page_size_bytes).numpy() for layer in kv_caches.tensors
        ]
        self._finished: list[TransferResult] = []

    def submit_store(self, job_id: int, src_spec: Any, dst_spec: Any) -> bool:
        return self._copy(job_id, self._cache, src_spec, self._pool, dst_spec)

    def submit_load(self, job_id: int, src_spec: Any, dst_spec: Any) -> bool:
        return self._copy(job_id, self._pool, src_spec, self._cache, dst_spec)

    def _copy(
        self, job_id: int, sources: list[Any], src_spec: Any, targets: list[Any], dst_spec: Any
    ) -> bool:
        for source_id, target_id in zip(src_spec.block_ids, dst_spec.block_ids, strict=True):
            for source, target in zip(sources, targets, strict=True):
                target[target_id] = source[source_id]
        self._finished.append(TransferResult(job_id, success=True))
        return True

    def get_finished(self) -> list[TransferResult]:
        finished, self._finished = self._finished, []
        return finished

    def wait(self, job_ids: set[int]) -> None:
        """Return at once: a copy has finished by the time its submission returns."""

    def shutdown(self) -> None:
        self._pool.clear()
        self._region.cleanup()


class CpuTieringSpec(TieringOffloadingSpec):
    def get_manager(self) -> Any:
        manager = super().get_manager()
        # Every user has opened the pool by now. vLLM would leave its file behind if the engine is killed.
        Path(self._scheduler_mmap.mmap_path).unlink(missing_ok=True)
        return manager

    def get_worker(self, kv_caches: CanonicalKVCaches) -> MemcpyWorker:
        region = SharedOffloadRegion(
            engine_id=self.config.engine_id,
            num_chunks=self.num_chunks,
            rank=self.config.parallel.rank,
            kv_bytes_per_chunk=self.kv_bytes_per_chunk,
            cpu_page_size=self.cpu_page_size_per_worker,
        )
        return MemcpyWorker(kv_caches, region)
