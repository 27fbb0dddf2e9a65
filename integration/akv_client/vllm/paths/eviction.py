"""The order in which the shared pool evicts its chunks."""

from __future__ import annotations

from typing_extensions import override
from vllm.v1.kv_offload.base import OffloadKey
from vllm.v1.kv_offload.cpu.policies.base import ChunkStatus
from vllm.v1.kv_offload.cpu.policies.factory import CachePolicyFactory
from vllm.v1.kv_offload.cpu.policies.lru import LRUCachePolicy

POLICY_NAME = "akv"


class CheapPinPolicy(LRUCachePolicy):
    """Evicts the same chunks as vLLM's LRU, but leaves a pinned chunk in its sorted index.

    Every transfer from the pool pins its chunks. vLLM would take each out of the index and sort it in again.
    """

    def __init__(self, cache_capacity: int) -> None:
        super().__init__(cache_capacity)
        self._pinned: set[OffloadKey] = set()

    @override
    def mark_non_evictable(self, key: OffloadKey) -> None:
        self._pinned.add(key)

    @override
    def mark_evictable(self, key: OffloadKey) -> None:
        if key in self._pinned:
            self._pinned.remove(key)
        else:  # It has just been written.
            super().mark_evictable(key)

    @override
    def evict(self, n: int, protected: set[OffloadKey]) -> list[tuple[OffloadKey, ChunkStatus]] | None:
        evicted: list[tuple[OffloadKey, ChunkStatus]] | None = super().evict(n, protected | self._pinned)
        return evicted

    @override
    def remove(self, key: OffloadKey) -> None:
        super().remove(key)
        self._pinned.discard(key)

    @override
    def clear(self) -> None:
        super().clear()
        self._pinned.clear()


CachePolicyFactory.register_cache_policy(POLICY_NAME, __name__, CheapPinPolicy.__name__)
