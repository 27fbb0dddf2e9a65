"""akv as the storage level (L3) of SGLang's hierarchical cache."""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from typing import Any, NoReturn

import torch
from sglang.srt.mem_cache.hicache_storage import HiCacheStorage, HiCacheStorageConfig, HiCacheStorageExtraInfo

from akv_client.connector.keys import fingerprint
from akv_client.connector.options import ConnectorOptions
from akv_client.connector.store import BlockStore
from akv_client.sglang.guard import Direction, PageGuard
from akv_client.sglang.identity import WeightUpdates, describe_model, describe_rank
from akv_client.sglang.metrics import MetricsExporter
from akv_client.sglang.pool import HostPages

logger = logging.getLogger(__name__)

_RELEASE_POLL_SECONDS = 0.01
_SGLANG_OPTIONS = {
    "backend_name",
    "module_path",
    "class_name",
    "interface_v1",
    "allocator",
    "file_storage_path",
}
_NEEDS_V1 = 'akv needs "interface_v1": 1 in --hicache-storage-backend-extra-config'


class AkvStorage(HiCacheStorage):
    """Moves pages between SGLang's host pool and akv.

    SGLang creates one instance per rank and calls it from three background threads, for lookups, loads and
    stores. It lets only one of several ranks with identical KV store a page.

    Args:
        config: Its `extra_config` takes the fields of `ConnectorOptions`.

    Raises:
        ValueError: An option is invalid, or the weights cannot be identified.
    """

    def __init__(self, config: HiCacheStorageConfig, _factory_arguments: object = None) -> None:
        if not config.extra_config.get("interface_v1"):
            raise ValueError(_NEEDS_V1)
        self._options = ConnectorOptions.parse(
            {name: value for name, value in config.extra_config.items() if name not in _SGLANG_OPTIONS}
        )
        self._identity = [describe_model(self._options.model_id), describe_rank(config)]
        self._store = BlockStore(self._options, int(self._options.staging_bytes))
        self._metrics = MetricsExporter(self._store)
        self._guard: PageGuard | None = None
        self._warned_about_prefix = False

    def register_mem_pool_host(self, mem_pool_host: Any) -> None:
        super().register_mem_pool_host(mem_pool_host)
        self._pages = HostPages(mem_pool_host)
        self._fingerprint = fingerprint([self._identity, self._pages.layout])
        self._weight_updates = WeightUpdates(mem_pool_host)
        if self._pages.shareable:  # Even if this rank copies, because all ranks must reserve the same spares.
            self._guard = PageGuard(mem_pool_host, self._store.is_busy)
            self._store.max_batch_blocks = self._guard.batch_pages * self._pages.values_per_page
        if not self._pages.contiguous:
            transfers = "copied; use a page-first --hicache-mem-layout"
        elif self._pages.shareable:
            self._pages.share(self._store.client)
            transfers = "direct"
        else:
            transfers = 'copied; set "allocator": "shm"'
        logger.info(
            "akv: namespace %s, fingerprint %s, gateway %s, transfers are %s",
            self._options.namespace,
            self._fingerprint.hex()[:16],
            "connected" if self._store.available else "not connected yet",
            transfers,
        )

    def register_mem_host_pool_v2(self, host_pool: Any, host_pool_name: str) -> None:
        if host_pool is not self.mem_pool_host:
            raise ValueError(
                f"akv stores only full-attention and MLA pages, but this model also has a {host_pool_name} "
                "pool; use another storage backend"
            )

    def exists(self, key: str) -> bool:
        return self.batch_exists([key]) == 1

    def batch_exists(self, keys: list[str], extra_info: HiCacheStorageExtraInfo | None = None) -> int:
        """Return the number of leading pages that are stored. A lookup pins nothing."""
        deadline = time.monotonic() + self._options.lookup_timeout
        found = self._store.match_prefix([self._cache_keys(keys)], deadline) // self._pages.values_per_page
        self._store.stats.record("lookup_blocks", len(keys))
        self._store.stats.record("hit_blocks", found)
        self._metrics.export()
        return found

    def batch_get_v1(
        self, keys: list[str], host_indices: torch.Tensor, extra_info: HiCacheStorageExtraInfo | None = None
    ) -> list[bool]:
        deadline = time.monotonic() + self._options.transfer_timeout
        loaded = 0
        if self._wait_for_spares("load"):
            loaded = self._store.load_chain(
                self._cache_keys(keys), self._pages.values(host_indices), deadline
            )
        return self._finish("load", host_indices, loaded)

    def batch_set_v1(
        self, keys: list[str], host_indices: torch.Tensor, extra_info: HiCacheStorageExtraInfo | None = None
    ) -> list[bool]:
        prefix = extra_info.prefix_keys if extra_info else None
        if prefix is None and not self._warned_about_prefix:
            self._warned_about_prefix = True
            logger.warning('akv: set "hicache_storage_pass_prefix_keys": true to keep each chat on one card')
        deadline = time.monotonic() + self._options.transfer_timeout
        # Derived before the check, so that an update in between cannot give old pages the new keys.
        cache_keys, prefix_keys = self._cache_keys(keys), self._cache_keys(prefix or ())
        stored = 0
        if not self._weight_updates.needs_flush() and self._wait_for_spares("store"):
            stored = self._store.store_chain(
                cache_keys, self._pages.values(host_indices), prefix_keys, deadline
            )
        return self._finish("store", host_indices, stored)

    def clear(self) -> None:
        self._store.reset()

    def close(self) -> None:
        self._store.close()

    def _cache_keys(self, page_hashes: Sequence[str]) -> list[bytes]:
        """Return the keys of the pages' values as one chain, so that K and V stay on the same card."""
        root = fingerprint([self._fingerprint, self._weight_updates.describe()])
        parts = range(self._pages.values_per_page)
        return [root + f"{page}/{part}".encode() for page in page_hashes for part in parts]

    def _wait_for_spares(self, direction: Direction) -> bool:
        """Wait up to `io_timeout` for the release of the last failed batch. Returns False if it is busy."""
        deadline = time.monotonic() + self._options.io_timeout
        while self._guard and self._guard.busy_pages(direction):
            if not self._store.available or time.monotonic() > deadline:
                return False
            time.sleep(_RELEASE_POLL_SECONDS)
        return True

    def _finish(self, direction: Direction, token_slots: torch.Tensor, transferred: int) -> list[bool]:
        """Return the result of each page, given the number of leading values that were transferred."""
        succeeded = transferred // self._pages.values_per_page
        failed: int = len(token_slots) // self.mem_pool_host.page_size - succeeded
        if failed and self._guard:
            self._guard.hold(direction, self._pages.values_by_page(token_slots))
        self._store.stats.record(f"{direction}_failed_blocks", failed)
        self._metrics.export()
        return [True] * succeeded + [False] * failed

    def _legacy_call(self, *args: object, **kwargs: object) -> NoReturn:
        raise NotImplementedError(_NEEDS_V1)

    # Abstract in the base class, but not called when interface_v1 is set.
    get = set = batch_get = batch_set = _legacy_call
