"""LMCache's native Redis (RESP) client."""

from __future__ import annotations

import importlib
import select
import sys
import sysconfig

import torch  # noqa: F401 - loads the shared libraries that the extension needs

from bench.peers.clients.base import CacheClient

_WORKERS = 4
_TIMEOUT = 60.0


class Client(CacheClient):
    def __init__(self, memory_bytes: int, host: str, port: str) -> None:
        super().__init__(memory_bytes)
        # Import only the extension: the package around it requires an accelerator.
        sys.path.append(f"{sysconfig.get_path('platlib')}/lmcache")
        self._client = importlib.import_module("lmcache_redis").LMCacheRedisClient(host, int(port), _WORKERS)

    def put(self, keys: list[str]) -> None:
        self._wait(self._client.submit_batch_set(keys, self.blocks))

    def get(self, keys: list[str]) -> None:
        self._wait(self._client.submit_batch_get(keys, self.blocks))

    def delete(self, keys: list[str]) -> None:
        self._wait(self._client.submit_batch_delete(keys))

    def _wait(self, request_id: int) -> None:
        while select.select([self._client.event_fd()], [], [], _TIMEOUT)[0]:
            for completed_id, succeeded, error, _ in self._client.drain_completions():
                if not succeeded:
                    raise LookupError(error)
                if completed_id == request_id:
                    return
        raise TimeoutError(f"no completion within {_TIMEOUT} s")
