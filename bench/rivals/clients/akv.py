"""akv_client with default settings and registered memory, as the connectors use it."""

from __future__ import annotations

import akv_client
from akv_client import Status

from bench.rivals.clients.base import CacheClient


class Client(CacheClient):
    def __init__(self, memory_bytes: int, socket: str) -> None:
        super().__init__(memory_bytes)
        self._client = akv_client.connect(socket, namespace="bench", strict=True, timeout=60.0)
        self.memory = self._client.allocate(memory_bytes).view

    def put(self, keys: list[str]) -> None:
        statuses = set(self._client.put(keys, self.blocks))
        if statuses != {Status.OK}:
            raise OSError(f"PUT returned {statuses}")

    def get(self, keys: list[str]) -> None:
        statuses = {result.status for result in self._client.get(keys, self.blocks)}
        if statuses != {Status.OK}:
            raise LookupError(f"GET returned {statuses}")

    def delete(self, keys: list[str]) -> None:
        self._client.delete(keys)
