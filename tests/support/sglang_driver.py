"""Calls `AkvStorage` with real host pools of any layout, over XML-RPC. Runs in the engines' environment."""

import hashlib
import sys
from typing import Any
from xmlrpc.server import SimpleXMLRPCServer

import tests.support.sglang_cpu  # noqa: F401 - must precede the imports of SGLang

# isort: split
import torch
from prometheus_client import REGISTRY
from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig
from sglang.srt.mem_cache.memory_pool import MHATokenToKVPool
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost
from sglang.srt.mem_cache.storage import StorageBackendFactory
from sglang.srt.runtime_context import SpawnRanks, publish
from sglang.srt.server_args import prepare_server_args

PAGE = 16
PAGES = 8
LAYERS = 4
RANK = {"tp_rank": 0, "tp_size": 2, "pp_rank": 0, "pp_size": 2, "attn_cp_rank": 0, "attn_cp_size": 1}


def token_slots(pages: list[int]) -> Any:
    return torch.arange(PAGES * PAGE).view(PAGES, PAGE)[pages].flatten()


class Driver:
    _backend: Any = None

    def open(self, flags: list[str], layout: str, rank: dict[str, int], options: dict[str, Any]) -> None:
        """Replace the backend with a new one, whose host pool holds random bytes."""
        if self._backend:
            self._backend.close()
        arguments = prepare_server_args(["--device=cpu", "--attention-backend=torch_native", *flags])
        arguments.resolve_once()
        arguments.check_server_args()
        publish(arguments, role="scheduler", ranks=SpawnRanks(0))
        device = MHATokenToKVPool(PAGES * PAGE, PAGE, torch.float16, 2, 32, LAYERS, "cpu", False)
        self._pool = MHATokenToKVPoolHost(
            device.get_device_pool_infos()[0].buffer_info,
            host_to_device_ratio=1,
            host_size=0,
            page_size=PAGE,
            layout=layout,
            allocator_type=options["allocator"],
            device_capacity_tokens=PAGES * PAGE,
            start_layer=0,
            end_layer=LAYERS,
        )
        self._pool.kv_buffer.normal_()
        config = HiCacheStorageConfig(
            **RANK | rank,
            is_mla_model=False,
            enable_storage_metrics=True,
            is_page_first_layout=layout == "page_first",
            model_name="tiny",
            extra_config=options,
        )
        self._backend = StorageBackendFactory.create_backend("dynamic", config, self._pool)
        self._backend.register_mem_pool_host(self._pool)

    def add_pool(self, name: str) -> None:
        self._backend.register_mem_host_pool_v2(object(), name)

    def look_up(self, keys: list[str]) -> Any:
        return self._backend.batch_exists(keys)

    def store(self, keys: list[str], pages: list[int]) -> Any:
        return self._backend.batch_set_v1(keys, token_slots(pages))

    def load(self, keys: list[str], pages: list[int]) -> Any:
        return self._backend.batch_get_v1(keys, token_slots(pages))

    def allocate_all(self, flush: bool) -> list[int]:
        """Return all pages that the pool hands out, and free them again."""
        if flush:
            self._pool.clear()
        slots = self._pool.alloc(self._pool.available_size())
        self._pool.free(slots)
        return [slot // PAGE for slot in slots[::PAGE].tolist()]

    def checksums(self) -> list[str]:
        """Hash each page, as SGLang itself delimits it."""
        pages = (self._pool.get_data_page(page * PAGE) for page in range(PAGES))
        return [hashlib.sha256(page.numpy().tobytes()).hexdigest() for page in pages]

    def counter(self, name: str) -> float:
        return REGISTRY.get_sample_value(f"sglang:akv_{name}_total") or 0


if __name__ == "__main__":
    with SimpleXMLRPCServer(("127.0.0.1", int(sys.argv[1])), logRequests=False, allow_none=True) as server:
        server.register_instance(Driver())
        server.serve_forever()
