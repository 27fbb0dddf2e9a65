"""Mooncake Store with registered memory."""

from __future__ import annotations

import time

from mooncake.store import MooncakeDistributedStore

from bench.rivals.clients.base import CacheClient, address_of

_LOCAL_BUFFER_BYTES = 64 << 20
_LEASE_TIMEOUT = 30.0
_RETRY_SECONDS = 0.25


def open_store(
    segment_bytes: int, endpoint: str, metadata_url: str, master: str, drive: str = ""
) -> MooncakeDistributedStore:
    store = MooncakeDistributedStore()
    arguments = (endpoint, metadata_url, segment_bytes, _LOCAL_BUFFER_BYTES, "tcp", "", master)
    if code := store.setup(*arguments, enable_ssd_offload=bool(drive), ssd_offload_path=drive):
        raise OSError(f"Mooncake setup returned {code}")
    return store


class Client(CacheClient):
    """A client that is also a storage node, with a segment of `segment_bytes`."""

    def __init__(self, memory_bytes: int, segment_bytes: str, *settings: str) -> None:
        super().__init__(memory_bytes)
        self._store = open_store(int(segment_bytes), *settings)
        if code := self._store.register_buffer(address_of(self.memory), memory_bytes):
            raise OSError(f"register_buffer returned {code}")

    def prepare(self, size: int, batch: int) -> None:
        super().prepare(size, batch)
        self._addresses, self._sizes = list(map(address_of, self.blocks)), [size] * batch

    def put(self, keys: list[str]) -> None:
        codes = self._store.batch_put_from(keys, self._addresses, self._sizes)
        if any(codes):
            raise OSError(f"batch_put_from returned {set(codes)}")

    def get(self, keys: list[str]) -> None:
        lengths = self._store.batch_get_into(keys, self._addresses, self._sizes)
        if list(lengths) != self._sizes:
            raise LookupError(f"batch_get_into returned {set(lengths)}")

    def delete(self, keys: list[str]) -> None:
        self._store.remove_all(True)  # Forced: recently read values still hold a lease.

    def uncache(self, keys: list[str]) -> None:
        """Retry until the lease expires that the write to the drive took on the values."""
        remaining = set(keys)
        deadline = time.monotonic() + _LEASE_TIMEOUT
        while remaining:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{len(remaining)} values stayed in Mooncake's memory")
            time.sleep(_RETRY_SECONDS)
            remaining -= set(self._store.batch_replica_clear(list(remaining), self._store.get_hostname()))
