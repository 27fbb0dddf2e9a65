"""The layer that akv's engine connectors share, with their default timeouts and queues."""

from __future__ import annotations

import time
from collections.abc import Callable

from akv_client.connector_options import ConnectorOptions
from akv_client.identity.keys import part_key
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.parts import Part

from bench.failures.clients.base import MEMORY_BYTES, PrefixCache

_PART = b"0"
_BLOCK_TOKENS = 16


class Cache(PrefixCache):
    def __init__(self, socket: str) -> None:
        self._options = ConnectorOptions(socket=socket)
        self._store = BlockStore(self._options)
        self.memory = self._store.client.allocate(MEMORY_BYTES).view

    def load(self, keys: list[bytes], slot: int, after_lookup: Callable[[], None]) -> int:
        parts = [part_key(key, _PART) for key in keys]
        lookup = self._store.match_prefix(parts, time.monotonic() + self._options.lookup_timeout)
        found = self._store.run(lookup)
        after_lookup()
        count = found.value
        if not count:
            return 0
        buffers = self.buffers(slot)[:count]
        return self._store.run(
            self._store.load_chain(found.card, parts[:count], buffers, count * _BLOCK_TOKENS)
        )

    def store(self, keys: list[bytes], slot: int) -> bool:
        parts = {_PART: Part(dict(enumerate(self.buffers(slot))))}
        return self._store.run(self._store.store_parts(keys, parts)).complete

    def locate(self, key: bytes) -> str | None:
        deadline = time.monotonic() + self._options.io_timeout
        found = self._store.run(self._store.match_prefix([part_key(key, _PART)], deadline))
        return str(found.card) if found.value else None

    def remove(self, keys: list[bytes]) -> None:
        self._store.client.delete([part_key(key, _PART) for key in keys])
