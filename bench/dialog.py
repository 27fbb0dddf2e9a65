"""One dialog's blocks, stored and restored through a gateway."""

from __future__ import annotations

import os
import time

from akv_client.identity.keys import part_key
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.parts import Part

from bench.results import require

_BLOCK_TOKENS = 16
_PART = b"kv"


def split(memory: memoryview, size: int) -> list[memoryview]:
    """Return as many consecutive blocks of `size` bytes as fit."""
    return [memory[start : start + size] for start in range(0, len(memory) - size + 1, size)]


class Dialog:
    """New blocks that fill `memory`, transferred as a connector would. Each block begins with its key."""

    def __init__(self, store: BlockStore, memory: memoryview, value_size: int) -> None:
        self._store = store
        self._blocks = split(memory, value_size)
        self._hashes = [os.urandom(32) for _ in self._blocks]
        self.keys = [part_key(digest, _PART) for digest in self._hashes]
        self.size = len(self._blocks) * value_size

    def store(self) -> float:
        """Store all blocks, and return the duration in seconds."""
        for block, key in zip(self._blocks, self.keys, strict=True):
            block[: len(key)] = key
        parts = {_PART: Part(dict(enumerate(self._blocks)))}
        started = time.perf_counter()
        stored = self._store.run(self._store.store_parts(self._hashes, parts))
        require(stored.complete, f"a store failed: {stored}")
        return time.perf_counter() - started

    def restore(self) -> float:
        """Look up and load all blocks, check their keys, and return the duration in seconds."""
        store, keys = self._store, self.keys
        for block, key in zip(self._blocks, keys, strict=True):
            block[: len(key)] = bytes(len(key))
        started = time.perf_counter()
        found = store.run(store.match_prefix(keys, time.monotonic() + store.options.lookup_timeout))
        loaded = store.run(store.load_chain(found.card, keys, self._blocks, len(keys) * _BLOCK_TOKENS))
        seconds = time.perf_counter() - started
        require(loaded == len(keys), f"a restore got {loaded} of {len(keys)} blocks")
        require([block[:32] for block in self._blocks] == keys, "a block was wrong")
        return seconds
