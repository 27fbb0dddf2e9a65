"""Mooncake Store over TCP with registered memory, called in the order of vLLM's connector for it."""

from __future__ import annotations

import mmap
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import compress, takewhile

from mooncake.store import ReplicateConfig

from bench.failures.clients.base import MEMORY_BYTES, SLOTS, PrefixCache
from bench.failures.workload import BLOCK_BYTES
from bench.rivals.clients.base import address_of
from bench.rivals.clients.mooncake import open_store

# The default `lookup_timeout_s` of vLLM's MooncakeStoreConnector. Without this timeout, the benchmark would
# report stalls that an engine never sees. That connector has no timeout for loads.
_LOOKUP_TIMEOUT = 1.0


class Cache(PrefixCache):
    """A client that contributes no memory to Mooncake's pool, so every value travels to a storage node."""

    def __init__(self, replicas: str, *addresses: str) -> None:
        self.memory = memoryview(mmap.mmap(-1, MEMORY_BYTES))
        self._store = open_store(0, *addresses)
        if code := self._store.register_buffer(address_of(self.memory), MEMORY_BYTES):
            raise OSError(f"register_buffer returned {code}")
        self._replication = ReplicateConfig()
        self._replication.replica_num = int(replicas)
        self._lookups = ThreadPoolExecutor(SLOTS)

    def load(self, keys: list[bytes], slot: int, after_lookup: Callable[[], None]) -> int:
        lookup = self._lookups.submit(self._store.batch_is_exist, [key.hex() for key in keys])
        try:
            count = _count_leading(lookup.result(_LOOKUP_TIMEOUT), 1)
        except TimeoutError:
            count = 0
        after_lookup()
        if not count:
            return 0
        lengths = self._store.batch_get_into_multi_buffers(*self._batch(keys[:count], slot))
        return _count_leading(lengths, BLOCK_BYTES)

    def store(self, keys: list[bytes], slot: int) -> bool:
        states = self._store.batch_is_exist([key.hex() for key in keys])
        if min(states) < 0:
            return False
        missing = [state == 0 for state in states]
        if not any(missing):
            return True
        batch = [list(compress(column, missing)) for column in self._batch(keys, slot)]
        return not any(self._store.batch_put_from_multi_buffers(*batch, self._replication))

    def locate(self, key: bytes) -> str | None:
        endpoints = [
            replica.get_memory_descriptor().buffer_descriptor.transport_endpoint
            for replica in self._store.get_replica_desc(key.hex())
            if replica.is_memory_replica()
        ]
        return ",".join(sorted(endpoints)) or None

    def remove(self, keys: list[bytes]) -> None:
        for key in keys:
            self._store.remove(key.hex(), force=True)

    def _batch(self, keys: list[bytes], slot: int) -> tuple[list[str], list[list[int]], list[list[int]]]:
        addresses = [[address_of(buffer)] for buffer in self.buffers(slot)[: len(keys)]]
        return [key.hex() for key in keys], addresses, [[BLOCK_BYTES]] * len(keys)


def _count_leading(codes: list[int], success: int) -> int:
    return len(list(takewhile(success.__eq__, codes)))
