"""Calls `AkvStorage` with real host pools of any layout, over XML-RPC. Runs in the engines' environment."""

import hashlib
import inspect
import logging
import re
import sys
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path
from socketserver import ThreadingMixIn
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch
from xmlrpc.server import SimpleXMLRPCServer

import bench.sglang.cpu  # noqa: F401 - must precede the imports of SGLang

# isort: split
import torch
from akv_client.sglang.hicache_hooks import install_hooks
from akv_client.sglang.refusals import REFUSED_SETTINGS, REFUSED_VARIABLES, REFUSED_WINDOW_BACKENDS
from akv_client.sglang.restore.prefetch import SHORT_LOAD
from akv_client.sglang.weights import WeightTagger
from prometheus_client import REGISTRY
from sglang.srt.disaggregation import role_switch
from sglang.srt.environ import EnvField, envs
from sglang.srt.managers.io_struct import TokenizedEmbeddingReqInput, TokenizedGenerateReqInput
from sglang.srt.mem_cache import device_pool_info as info
from sglang.srt.mem_cache.hicache_storage import (
    HiCacheStorageConfig,
    HiCacheStorageExtraInfo,
    PoolHitPolicy,
    PoolTransfer,
)
from sglang.srt.mem_cache.memory_pool import MHATokenToKVPool
from sglang.srt.mem_cache.memory_pool_host import DeepSeekV4PagedHostPool, LogicalHostPool
from sglang.srt.mem_cache.pool_host.dsa import DSAIndexerPoolHost
from sglang.srt.mem_cache.pool_host.mamba import MambaPoolHost
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost
from sglang.srt.mem_cache.storage import StorageBackendFactory
from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache
from sglang.srt.runtime_context import SpawnRanks, publish
from sglang.srt.server_args import ServerArgs, prepare_server_args

PAGE = 16
PAGES = 8
LAYERS = 4
RANK = {"tp_rank": 0, "tp_size": 2, "pp_rank": 0, "pp_size": 2, "attn_cp_rank": 0, "attn_cp_size": 1}
RANK |= {"is_mla_model": False}


def attention_pool(layout: str, allocator: str) -> Any:
    device = MHATokenToKVPool(PAGES * PAGE, PAGE, torch.float16, 2, 32, LAYERS, "cpu", False)
    return MHATokenToKVPoolHost(
        device.get_device_pool_infos()[0].buffer_info,
        host_to_device_ratio=1,
        host_size=0,
        page_size=PAGE,
        layout=layout,
        allocator_type=allocator,
        device_capacity_tokens=PAGES * PAGE,
        start_layer=0,
        end_layer=LAYERS,
    )


def mamba_pool(layout: str, allocator: str, dtype: str = "float16", side_state: bool = False) -> Any:
    states = info.MambaStateBufferInfo(
        temporal=torch.zeros(LAYERS, PAGES, 2, 16, 16, dtype=getattr(torch, dtype)),
        conv=(torch.zeros(LAYERS, PAGES, 64, 3),),
        extra_checkpoint_buffers=(torch.zeros(PAGES, 4),) if side_state else (),
    )
    return MambaPoolHost(states, 1, 0, device_capacity=PAGES, allocator_type=allocator, layout=layout)


def indexer_pool(layout: str, allocator: str) -> Any:
    key_layout = info.IndexKeyLayout.PAGED_FP8_KEYS_WITH_SCALES
    buffers = torch.zeros(LAYERS, PAGES, key_layout.page_bytes(PAGE), dtype=torch.uint8).unbind()
    return DSAIndexerPoolHost(
        info.IndexKeyBufferInfo(page_size=PAGE, buffers=buffers, compress_ratio=1, key_layout=key_layout),
        layer_mapping={layer: layer for layer in range(LAYERS)},
        target_device_layer_num=LAYERS,
        num_host_pages=PAGES,
        transfer_page_size=PAGE,
        layout=layout,
        buffer_device="cpu",
        dtype=torch.uint8,
        allocator_type=allocator,
    )


def compressed_pool(layout: str, allocator: str) -> Any:
    buffers = list(torch.zeros(LAYERS, PAGES, 512, dtype=torch.uint8))
    return DeepSeekV4PagedHostPool("compressed", buffers, 512, PAGES, PAGE, layout, allocator_type=allocator)


POOLS: dict[str, Any] = {
    "swa": attention_pool,
    "draft": attention_pool,
    "mamba": mamba_pool,
    "indexer": indexer_pool,
    "deepseek_v4_c128": compressed_pool,
}


class Driver:
    _backend: Any = None

    def open(self, flags: list[str], layout: str, rank: dict[str, int], options: dict[str, Any]) -> None:
        """Replace the backend with a new one. With the layout "logical", its KV pool has no bytes."""
        if self._backend:
            self._backend.close()
        arguments = prepare_server_args(["--device=cpu", "--attention-backend=torch_native", *flags])
        arguments.resolve_once()
        arguments.check_server_args()
        publish(arguments, role="scheduler", ranks=SpawnRanks(0))
        self._allocator = options["allocator"]
        logical = layout == "logical"
        pool = LogicalHostPool(PAGES * PAGE, PAGE) if logical else attention_pool(layout, self._allocator)
        self._config = HiCacheStorageConfig(
            **RANK | rank,
            enable_storage_metrics=True,
            is_page_first_layout=layout == "page_first",
            model_name="tiny",
            extra_config=options,
        )
        self._backend = StorageBackendFactory.create_backend("dynamic", self._config, pool)
        self._backend.register_mem_pool_host(pool)
        self._pools: dict[str, Any] = {}
        self._register("kv", pool)

    def reattach(self) -> None:
        """Replace the backend but keep the pools, as a detach request and an attach request do."""
        self._backend.close()
        self._backend = StorageBackendFactory.create_backend("dynamic", self._config, self._pools["kv"])
        self._backend.register_mem_pool_host(self._pools["kv"])
        for name, pool in self._pools.items():
            self._backend.register_mem_host_pool_v2(pool, name)

    def add_pool(self, name: str, settings: dict[str, Any]) -> None:
        """Register the pool `name` from `POOLS`. An unknown name registers an object that is not a pool."""
        create = POOLS.get(name, lambda **_: object())
        self._register(name, create(**{"layout": "page_first", "allocator": self._allocator} | settings))

    def _register(self, name: str, pool: Any) -> None:
        """Register a pool and fill it with random bytes."""
        self._backend.register_mem_host_pool_v2(pool, name)
        self._pools[name] = pool
        for slot in range(0, PAGES * pool.page_size, pool.page_size):
            page = pool.get_data_page(slot).clone()
            page.view(torch.uint8).random_()
            pool.set_from_flat_data_page(slot, page)

    def look_up(self, keys: list[str]) -> Any:
        return self._backend.batch_exists(keys)

    def restorable(self, keys: list[str], pools: dict[str, dict[str, Any]]) -> Any:
        """Look up `keys` in the KV pool and in `pools`, which maps pool names to `PoolTransfer` fields."""
        transfers = [
            PoolTransfer(name, **fields | {"hit_policy": PoolHitPolicy(fields["hit_policy"])})
            for name, fields in pools.items()
        ]
        return vars(self._backend.batch_exists_v2(keys, transfers))

    def store(
        self, keys: list[str], pages: list[int], pool: str = "kv", prefix: list[str] | None = None
    ) -> Any:
        slots, extra_info = self._slots(pool, pages), HiCacheStorageExtraInfo(prefix or [])
        if pool == "kv":
            return self._backend.batch_set_v1(keys, slots, extra_info)
        return self._backend.batch_set_v2([PoolTransfer(pool, slots, keys=keys)], extra_info)[pool]

    def store_nodes(self, prompt: list[str], nodes: list[list[int]], is_repeat: bool) -> None:
        """Store nodes of `prompt`, given as positions, on one thread, as the hook for SGLang's tree does."""
        for pages in nodes:
            self._backend.begin_store(is_repeat=is_repeat)
            assert all(self.store([prompt[page] for page in pages], pages, prefix=prompt[: pages[0]]))

    def load(self, keys: list[str], pages: list[int], pool: str = "kv") -> Any:
        if pool == "kv":
            return self._backend.batch_get_v1(keys, self._slots(pool, pages))
        return self._backend.batch_get_v2([PoolTransfer(pool, self._slots(pool, pages), keys=keys)])[pool]

    def restore(self, keys: list[str]) -> int:
        """Load one hit page by page, as a prefetch of SGLang does. Return the pages that arrived."""
        return self._load_hit(keys, (self.load([key], [0])[0] for key in keys))

    def prefetch(self, keys: list[str], pages: list[int]) -> dict[str, Any]:
        """Look up a hit and load it in one call. Return the pages per source, and the pages that arrived."""
        hit = keys[: self.look_up(keys)]
        parts = self._backend.last_hit(0).count_pages(hit)

        def load() -> Iterator[bool]:
            yield from self.load(hit, pages[: len(hit)])

        return {"parts": list(parts.values()), "arrived": self._load_hit(hit, load())}

    def _load_hit(self, keys: list[str], arrivals: Iterator[bool]) -> int:
        """Start a prefetch of the thread's last hit, and consume `arrivals`, which does the loading."""
        prefetch = self._backend.last_hit(len(keys) * PAGE)
        load = self._backend.plan_load(prefetch, keys, 0, ["kv"], is_divisible=True)
        self._backend.prefetcher.add(keys[0], prefetch)
        self._backend.prefetcher.start(prefetch, load, len(load.span), lambda: False)
        self._backend.prefetcher.review()
        with self._backend.loading(prefetch, ["kv"]):
            arrived = sum(takewhile(bool, arrivals))
        self._backend.prefetcher.settle(keys[0], arrived * PAGE, SHORT_LOAD)
        return int(arrived)

    def _slots(self, name: str, pages: list[int]) -> Any:
        return torch.arange(self._pools[name].size).view(-1, self._pools[name].page_size)[pages].flatten()

    def allocate_all(self, flush: bool, name: str = "kv") -> list[int]:
        """Return all pages that a pool hands out, and free them again."""
        pool = self._pools[name]
        if flush:
            pool.clear()
        slots = pool.alloc(pool.available_size())
        pool.free(slots)
        return [slot // pool.page_size for slot in slots[:: pool.page_size].tolist()]

    def checksums(self, name: str = "kv") -> list[str]:
        """Hash each page, as SGLang itself delimits it."""
        pool = self._pools[name]
        pages = (pool.get_data_page(page * pool.page_size) for page in range(PAGES))
        return [hashlib.sha256(page.numpy().tobytes()).hexdigest() for page in pages]

    def switch_role(self) -> None:
        """Run the step of a switch between prefill and decode that releases the caches."""
        scheduler = SimpleNamespace(
            disable_radix_cache=False,
            tree_cache=SimpleNamespace(
                clear_storage_backend=self._backend.clear, reset=self._pools["kv"].clear
            ),
            req_to_token_pool=[],
            token_to_kv_pool_allocator=[],
        )
        role_switch._release_prefix_cache_for_role_switch(scheduler)

    def clear(self) -> None:
        """Call the backend's `clear` directly, as new code in a later SGLang release might."""
        self._backend.clear()

    def fingerprint(self) -> dict[str, str]:
        """Return the exported digests by part."""
        [family] = REGISTRY.restricted_registry(["sglang:akv_fingerprint_info"]).collect()
        return {sample.labels["part"]: sample.labels["digest"] for sample in family.samples if sample.value}

    def import_from(self, directory: str) -> None:
        sys.path.append(directory)

    def settings(self) -> list[str]:
        """Return SGLang's server settings, and the environment variables that it declares or mentions."""
        names = {*ServerArgs.__struct_fields__}
        names |= {name for name, value in vars(type(envs)).items() if isinstance(value, EnvField)}
        for file in Path(inspect.getfile(EnvField)).parent.rglob("*.py"):
            names.update(re.findall(r"""["'](SGLANG_[A-Z0-9_]*[A-Z0-9])["']""", file.read_text()))
        return sorted(names)

    def request_fields(self) -> list[str]:
        """Return the fields that reach the scheduler with a client's request."""
        types = (TokenizedGenerateReqInput, TokenizedEmbeddingReqInput)
        return sorted({name for request in types for name in request.__struct_fields__})

    def refused_settings(self) -> list[str]:
        return [*REFUSED_SETTINGS, *REFUSED_VARIABLES]

    def install_hooks_without(self, name: str) -> None:
        """Install the hooks as in a release of SGLang whose tree cache lacks a function."""
        function = getattr(UnifiedRadixCache, name)
        delattr(UnifiedRadixCache, name)
        try:
            install_hooks.__wrapped__()
        finally:
            setattr(UnifiedRadixCache, name, function)

    def counter(self, name: str) -> float:
        return REGISTRY.get_sample_value(f"sglang:akv_{name}_total") or 0


class Server(ThreadingMixIn, SimpleXMLRPCServer):
    """A threaded server, so that a test can have transfers of several pools in flight."""


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, force=True)
    REFUSED_WINDOW_BACKENDS.add(
        "torch_native"
    )  # Restore the entry that importing `bench.sglang.cpu` removed.
    patch.object(WeightTagger, "identity", return_value="fixed").start()  # There is no model.
    with Server(("127.0.0.1", int(sys.argv[1])), logRequests=False, allow_none=True) as server:
        server.register_instance(Driver())
        server.serve_forever()
