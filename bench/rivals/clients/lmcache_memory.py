"""LMCache's L1 cache in host memory, called directly instead of through LMCache's server."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import torch
from lmcache.v1.distributed.api import MemoryLayoutDesc
from lmcache.v1.distributed.config import L1ManagerConfig, L1MemoryManagerConfig
from lmcache.v1.distributed.l1_manager import DramL1Manager

from bench.rivals.clients.base import CacheClient, address_of
from bench.rivals.clients.lmcache_disk import to_object_keys

_THREADS = len(os.sched_getaffinity(0))


class Client(CacheClient):
    """LMCache hands out pointers for a GPU to copy from. This client copies on all cores instead."""

    def __init__(self, memory_bytes: int, capacity: str) -> None:
        super().__init__(memory_bytes)
        config = L1MemoryManagerConfig(int(capacity), use_lazy=False, shm_name="")
        self._cache = DramL1Manager(L1ManagerConfig(config))
        self._threads = ThreadPoolExecutor(_THREADS)

    def prepare(self, size: int, batch: int) -> None:
        super().prepare(size, batch)
        self._size = size
        self._layout = MemoryLayoutDesc([torch.Size([size])], [torch.uint8])
        self._addresses = list(map(address_of, self.blocks))

    def put(self, keys: list[str]) -> None:
        object_keys = to_object_keys(keys)
        reserved = self._cache.reserve_write(object_keys, [False] * len(keys), self._layout)
        self._copy(_pointers(reserved), self._addresses)
        self._cache.finish_write(object_keys)

    def get(self, keys: list[str]) -> None:
        with self._locked(keys) as pointers:
            self._copy(self._addresses, pointers)

    def borrow(self, keys: list[str]) -> None:
        with self._locked(keys):
            pass

    def delete(self, keys: list[str]) -> None:
        self._cache.delete(to_object_keys(keys))

    @contextmanager
    def _locked(self, keys: list[str]) -> Iterator[list[int]]:
        object_keys = to_object_keys(keys)
        yield _pointers(self._cache.reserve_read(object_keys))
        self._cache.finish_read(object_keys)

    def _copy(self, targets: list[int], sources: list[int]) -> None:
        pairs = list(zip(targets, sources, strict=True))

        def copy_share(first: int) -> None:
            for target, source in pairs[first::_THREADS]:
                ctypes.memmove(target, source, self._size)

        others = self._threads.map(copy_share, range(1, min(_THREADS, len(pairs))))
        copy_share(0)
        list(others)


def _pointers(results: Mapping[Any, tuple[Any, Any]]) -> list[int]:
    if errors := {error for error, value in results.values() if value is None}:
        raise LookupError(f"LMCache returned {errors}")
    return [value.data_ptr for _, value in results.values()]
