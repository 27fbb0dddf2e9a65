"""akv_client with default settings, on each of its transfer paths."""

from __future__ import annotations

from typing import Any

import akv_client
from akv_client import Status

from bench.peers.clients.base import CacheClient

_PIECES = 64  # K and V of 32 layers.


class Client(CacheClient):
    """`path` is region, buffers, lists or tcp. `target` is the socket path, or HOST:PORT for tcp."""

    def __init__(self, memory_bytes: int, path: str, target: str) -> None:
        super().__init__(memory_bytes)
        host, _, port = target.partition(":")
        address: dict[str, Any] = {"host": host, "port": int(port)} if path == "tcp" else {"socket": target}
        self._client = akv_client.connect(**address, namespace="bench", strict=True, timeout=60.0)
        self._path = path
        self._values: list[Any] = []
        if path == "region":
            self.memory = self._client.allocate(memory_bytes).view

    def prepare(self, size: int, batch: int) -> None:
        super().prepare(size, batch)
        self._values = self.blocks
        if self._path == "lists":
            step = size // _PIECES
            starts = range(0, size, step)[::-1]  # Reversed, so that the pieces cannot be coalesced.
            self._values = [[block[start : start + step] for start in starts] for block in self.blocks]

    def put(self, keys: list[str]) -> None:
        statuses = set(self._client.put(keys, self._values))
        if statuses != {Status.OK}:
            raise OSError(f"PUT returned {statuses}")

    def get(self, keys: list[str]) -> None:
        statuses = {result.status for result in self._client.get(keys, self._values)}
        if statuses != {Status.OK}:
            raise LookupError(f"GET returned {statuses}")

    def delete(self, keys: list[str]) -> None:
        self._client.delete(keys)
