"""LMCache's storage backends for drives, which it calls L2 adapters, without the server in front of them."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import torch
from lmcache.cli.commands.bench.l2_adapter_bench.data import make_memory_objects, wait_eventfd
from lmcache.v1.distributed.api import ObjectKey
from lmcache.v1.distributed.internal_api import L1MemoryDesc
from lmcache.v1.distributed.l2_adapters import create_l2_adapter
from lmcache.v1.distributed.l2_adapters.fs_native_l2_adapter import FSNativeL2AdapterConfig
from lmcache.v1.distributed.l2_adapters.raw_block_l2_adapter import RawBlockL2AdapterConfig

from bench.rivals.clients.base import CacheClient

_CONFIGS = {"fs_native": FSNativeL2AdapterConfig, "raw_block": RawBlockL2AdapterConfig}
_PAGE_BYTES = 4096


class Client(CacheClient):
    def __init__(self, memory_bytes: int, backend: str, settings: str) -> None:
        super().__init__(memory_bytes)
        self._tensor = torch.frombuffer(self.memory, dtype=torch.uint8)
        # A stable size lets the raw-block backend register the memory with io_uring.
        memory = L1MemoryDesc(
            self._tensor.data_ptr(), memory_bytes, _PAGE_BYTES, stable_registration_size=memory_bytes
        )
        self._adapter = create_l2_adapter(_CONFIGS[backend](**json.loads(settings)), memory)

    def prepare(self, size: int, batch: int) -> None:
        self._objects = make_memory_objects(self._tensor, batch, size, 0)
        super().prepare(size, batch)

    def put(self, keys: list[str]) -> None:
        adapter = self._adapter
        task = adapter.submit_store_task(to_object_keys(keys), self._objects)
        result = _wait(adapter.get_store_event_fd(), lambda: adapter.pop_completed_store_tasks().get(task))
        if not result.is_successful():
            raise OSError("LMCache's store failed")

    def get(self, keys: list[str]) -> None:
        adapter = self._adapter
        object_keys = to_object_keys(keys)
        lookup = adapter.submit_lookup_and_lock_task(object_keys, {})
        found = _wait(
            adapter.get_lookup_and_lock_event_fd(), lambda: adapter.query_lookup_and_lock_result(lookup)
        )
        if found.popcount() == len(keys):
            load = adapter.submit_load_task(object_keys, self._objects)
            found = _wait(adapter.get_load_event_fd(), lambda: adapter.query_load_result(load))
        adapter.submit_unlock(object_keys)
        if found.popcount() != len(keys):
            raise LookupError(f"LMCache returned {found.popcount()} of {len(keys)} values")


def to_object_keys(keys: list[str]) -> list[ObjectKey]:
    return [ObjectKey(chunk_hash=bytes.fromhex(key), model_name="bench", kv_rank=0) for key in keys]


def _wait(event_fd: int, poll: Callable[[], Any]) -> Any:
    while (result := poll()) is None:
        if not wait_eventfd(event_fd):
            raise TimeoutError("LMCache did not complete a task")
    return result
