"""The layer that akv's engine connectors share, with their default timeouts and queues."""

from __future__ import annotations

import time

from akv_client.connector.keys import part_key
from akv_client.connector.options import ConnectorOptions
from akv_client.connector.store import CONCURRENT_LOADS, BlockStore

from bench.failures.clients.base import MEMORY_BYTES, PrefixCache

_PART = b"0"


class Cache(PrefixCache):
    def __init__(self, socket: str) -> None:
        self._options = ConnectorOptions(socket=socket)
        self._store = BlockStore(self._options)
        self.memory = self._store.client.allocate(MEMORY_BYTES).view
        self._lookups = self._store.create_queue()
        self._loads = self._store.create_queue(CONCURRENT_LOADS)
        self._stores = self._store.create_queue(1)

    def load(self, keys: list[bytes], slot: int) -> int:
        parts = [part_key(key, _PART) for key in keys]
        lookup = self._store.match_prefix(parts, time.monotonic() + self._options.lookup_timeout)
        count = self._lookups.submit(lookup).result()
        if not count:
            return 0
        load = self._store.load_chain(parts[:count], self.buffers(slot)[:count], self._transfer_deadline())
        return self._loads.submit(load).result()

    def store(self, keys: list[bytes], slot: int) -> bool:
        parts = {_PART: dict(enumerate(self.buffers(slot)))}
        return self._stores.submit(self._store.store_parts(keys, parts, self._transfer_deadline())).result()

    def _transfer_deadline(self) -> float:
        return time.monotonic() + self._options.transfer_timeout
