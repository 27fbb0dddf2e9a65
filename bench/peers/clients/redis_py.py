"""redis-py with hiredis: pipelined SET, and MGET."""

from __future__ import annotations

import redis

from bench.peers.clients.base import CacheClient


class Client(CacheClient):
    def __init__(self, memory_bytes: int, host: str, port: str) -> None:
        super().__init__(memory_bytes)
        self._client = redis.Redis(host, int(port), socket_timeout=60.0)

    def put(self, keys: list[str]) -> None:
        pipeline = self._client.pipeline(transaction=False)
        for key, block in zip(keys, self.blocks, strict=True):
            pipeline.set(key, block)
        pipeline.execute()

    def get(self, keys: list[str]) -> None:
        for value, block in zip(self._client.mget(keys), self.blocks, strict=True):
            block[:] = value

    def delete(self, keys: list[str]) -> None:
        self._client.delete(*keys)
