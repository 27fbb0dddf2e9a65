"""Drives LMCache's storage manager as its server does, over XML-RPC. Runs in the engines' environment.

No engine is involved: the chunks hold pseudo-random bytes that are derived from their keys.
"""

import json
import os
import random
import sys
import threading
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any
from xmlrpc.server import SimpleXMLRPCServer

import torch
from lmcache.v1.distributed import api
from lmcache.v1.distributed.config import parse_args
from lmcache.v1.distributed.storage_manager import StorageManager, l1_owners_of
from lmcache.v1.multiprocess.custom_types import IPCCacheServerKey
from lmcache.v1.multiprocess.modules.management import ManagementModule
from lmcache.v1.multiprocess.server import MPCacheServer
from lmcache.v1.multiprocess.token_hasher import TokenHasher

HASHER = TokenHasher(chunk_size=1)


@dataclass
class Request:
    """A prompt with one chunk per token.

    Attributes:
        start: The first chunk to store.
        chunks: The only chunks to store, for an object group that the engine keeps just a part of.
        rank: None means all ranks.
        group: The object group. None means all of them.
        windows: For each object group, the number of last chunks that a hit needs, or -1 for all.
    """

    tokens: list[int]
    start: int = 0
    chunks: list[int] | None = None
    model: str = "tiny"
    salt: str = ""
    world_size: int = 1
    rank: int | None = None
    readers: int = 1
    group: int | None = 0
    windows: tuple[int, ...] = (-1, -1)
    dtype: str = "float16"
    shape: tuple[int, ...] = (2, 4, 16, 64)

    def rows(self) -> Any:
        """Return LMCache's keys, one row per object group and rank."""
        key = IPCCacheServerKey(self.model, self.world_size, self.rank, b"", 0, 0, "", self.salt)
        layout = api.MemoryLayoutDesc([torch.Size(self.shape)], [getattr(torch, self.dtype)])
        groups = list(range(len(self.windows))) if self.group is None else [self.group]
        hashes, windows = HASHER.compute_chunk_hashes(self.tokens), api.AttnWindowDesc(list(self.windows))
        return api.ipc_key_to_grouped_object_keys(key, hashes, groups, dict.fromkeys(groups, layout), windows)


def content(key: Any, obj: Any) -> bytes:
    return random.Random(repr([key, obj.get_shapes(), obj.get_dtypes()])).randbytes(obj.get_size())


class Driver:
    _manager: Any = None

    def open(self, adapter: dict[str, Any], shared_pool: bool) -> None:
        """Replace the storage manager with a new one."""
        if self._manager:
            self._manager.close()
            self._manager = None
        flags = ["--l1-size-gb=0.0625", "--eviction-policy=LRU", "--no-l1-use-lazy"]
        config = parse_args([*flags, "--l2-adapter", json.dumps(adapter)])
        name = f"lmcache_l1_pool_{os.getpid()}"
        config.l1_manager_config.memory_config.shm_name = name if shared_pool else ""
        self._manager = StorageManager(config)
        self._count_submitted_chunks(self._manager.l2_adapters()[0][1])
        self._count_trailing_chunks(self._manager.l2_adapters()[0][1]._store.client)

    def _count_submitted_chunks(self, adapter: Any) -> None:
        """Observe the store controller, whose status is idle while it prepares a batch."""
        self._submitted = threading.Semaphore(0)
        submit = adapter.submit_store_task

        def submit_and_count(keys: list[Any], objects: list[Any]) -> Any:
            task_id = submit(keys, objects)
            self._submitted.release(len(keys))
            return task_id

        adapter.submit_store_task = submit_and_count

    def _count_trailing_chunks(self, client: Any) -> None:
        self._trailing: list[bytes] = []
        put = client.submit_put

        def put_and_count(keys: list[bytes], *args: Any, **kwargs: Any) -> Any:
            self._trailing.extend(keys if kwargs["trailing"] else ())
            return put(keys, *args, **kwargs)

        client.submit_put = put_and_count

    def store(self, *requests: dict[str, Any]) -> None:
        """Write the requests' chunks to L1, and commit them as one batch in which the requests alternate."""
        objects, positions = {}, {}
        for request in (Request(**fields) for fields in requests):
            for row in request.rows():
                keys = [row.keys[i] for i in request.chunks or range(request.start, len(row.keys))]
                objects.update(self._manager.reserve_write(keys, row.layout_desc))
                positions.update({key: position for position, key in enumerate(keys)})
        for key, obj in objects.items():
            obj.byte_array.cast("B")[:] = content(key, obj)
        self._manager.finish_write(sorted(objects, key=positions.__getitem__), l1_owners_of(objects))
        for _ in objects:
            assert self._submitted.acquire(timeout=120), "the store controller did not submit every chunk"

    def retrieve(self, fields: dict[str, Any]) -> list[list[int]]:
        """Prefetch a request, verify the chunks that LMCache reports, and return their positions by row."""
        request = Request(**fields)
        rows = request.rows()
        handle = self._manager.submit_prefetch_task(api.PrefetchTaskSpec(rows, request.readers))
        assert self._manager.wait_prefetch_status(handle, 120), "the prefetch did not finish"
        hits = self._manager.query_prefetch_status(handle).hit_cells
        keys = [key for row, bitmap in zip(rows, hits, strict=True) for key in bitmap.gather(row.keys)]
        for _ in range(request.readers):
            with self._manager.read_prefetched_results(keys) as objects:
                for key, obj in zip(keys, objects, strict=True):
                    assert bytes(obj.byte_array) == content(key, obj), f"wrong bytes for {key}"
            self._manager.finish_read_prefetched(keys)
        return [bitmap.gather(list(range(len(request.tokens)))) for bitmap in hits]

    def clear(self) -> None:
        """Do what `/cache/clear` does."""
        context = SimpleNamespace(storage_manager=self._manager)
        MPCacheServer(context, [ManagementModule(context)]).clear()

    def reset(self) -> None:
        """Handle the request that an engine sends when it resets its own cache."""
        ManagementModule(SimpleNamespace(storage_manager=self._manager)).clear()

    def clear_l1(self, force: bool) -> None:
        self._manager.l1_managers()[0].clear(force)

    def status(self) -> Any:
        status = self._manager.report_status()
        return status["l1_manager"] | status["l2_adapters"][0] | {"trailing_chunks": len(self._trailing)}


if __name__ == "__main__":
    with SimpleXMLRPCServer(("127.0.0.1", int(sys.argv[1])), logRequests=False, allow_none=True) as server:
        server.register_instance(Driver())
        server.serve_forever()
