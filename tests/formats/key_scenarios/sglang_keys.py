"""Prints the SGLang backend's keys for a model with a draft and a sliding window, on two ranks."""

from __future__ import annotations

import json
import os
import sys
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from akv_client.sglang.settings import MODEL_VARIABLES, PROCESSOR_VARIABLES

from tests.formats.key_scenarios import stand_ins
from tests.formats.key_scenarios.stand_ins import evaluate, values

_CONTEXT = "sglang.srt.runtime_context"
_PAGES = ["1" * 64, "2" * 64]  # SGLang's hashes of two pages.
_POOLS = ("kv", "swa")


class HostPool:
    """A pool whose pages have two pieces."""

    page_size = 16
    allocator = None

    def __getattr__(self, name: str) -> Any:
        if name in ("_is_dummy", "dcp_size", "pin_memory"):
            raise AttributeError(name)
        return evaluate(f"pool.{name}")

    def get_page_buffer_meta(self, _slots: object) -> tuple[list[int], list[int]]:
        return [4096, 8192], [512, 512]


class ModelConfig:
    """A configuration of Transformers. The backend hashes the package that defines this class."""

    __module__ = "transformers"

    def to_dict(self) -> object:
        return {"auto_map": {"AutoModel": "modeling.Model"}}

    def to_json_string(self, **_options: object) -> str:
        return '{"long_factor": [1], "_name_or_path": "a"}'


def _configure(model: Path) -> None:
    settings = {
        "get_context().config_leaf('forward_hooks')": [{"hook_factory": "plugin:hook"}],
        "get_model().model_path": str(model),
        "get_parallel()": SimpleNamespace(nnodes=1, pp_size=1, tp_size=2, tp_rank=0),
        "get_server_args().resolved_dict()['model_path']": str(model),
        "get_serving().tokenizer_path": str(model),
        "get_spec().speculative_draft_model_path": f"{model}/.",
        "process_model_config().hf_config": ModelConfig(),
        "process_model_config().model_path": str(model),
    }
    values.update({f"{_CONTEXT}.{name}": value for name, value in settings.items()})
    for name in ("PLUGINS", "EXTERNAL_MODEL_PACKAGE", "EXTERNAL_MM_PROCESSOR_PACKAGE"):
        values[f"sglang.srt.environ.envs.SGLANG_{name}.get()"] = "plugin"
    values.update(
        {
            "sglang.__version__": "1.0.1",
            "sglang.srt.mem_cache.memory_pool_host.LogicalHostPool": HostPool,
            "sglang.srt.mem_cache.pool_host.HostKVCache": HostPool,
            "sglang.srt.mem_cache.pool_host.mamba.MambaPoolHost": bytes,
            "sglang.srt.mem_cache.pool_host.mha.MHATokenToKVPoolHost": bytes,
            "sglang.srt.model_executor.hook_manager.resolve_callable": lambda _name: import_module("plugin"),
        }
    )
    os.environ.update({name: name for name in (*MODEL_VARIABLES, *PROCESSOR_VARIABLES)})


def _create_backend(module: Any, rank: int, is_replicated: bool) -> Any:
    ranks = {"tp_size": 2, "pp_rank": 0, "pp_size": 1, "attn_cp_rank": 0, "attn_cp_size": 1, "dp_rank": 0}
    options = {"interface_v1": 1, "model_id": "name"}
    config = SimpleNamespace(
        tp_rank=rank, is_rank_replicated=is_replicated, model_name="", extra_config=options, **ranks
    )
    backend = module.AkvStorage(config)
    backend.mem_pool_host = HostPool()
    for name in _POOLS:
        backend.register_mem_host_pool_v2(HostPool(), name)
    return backend


def _tags() -> list[str]:
    """Return the `extra_key` from which SGLang hashes a request's pages, after updates and with adapters."""
    tags = import_module("akv_client.sglang.tags")
    results = []
    for weights, adapter in (("", None), ("updated", None), ("", "id")):
        key = f"key{adapter or ''}"
        request = SimpleNamespace(extra_key=key, lora_id=adapter, kv=SimpleNamespace(holds_kv=False))
        tags.tag_request(evaluate("scheduler"), request, tags.Identities(weights, {"id": "content"}))
        results.append(request.extra_key)
    return results


def main(directory: Path) -> None:
    _configure(directory / "model")
    stand_ins.install(directory)
    module = import_module("akv_client.sglang.backend")
    # These take no part in the keys, and need a real engine or a gateway.
    for name in ("BlockStore", "MetricsExporter", "Prefetcher", "check_settings", "install_hooks"):
        patch.object(module, name, evaluate(name)).start()
    digest, record_keys = stand_ins.identify_weights(directory / "model")
    module.weight_tagger._checkpoint = digest.hex()

    keys = {"checkpoint": record_keys}
    for name, rank, is_replicated in (("first rank", 0, False), ("second rank", 1, False), ("MLA", 1, True)):
        backend = _create_backend(module, rank, is_replicated)
        keys[name] = [
            key.hex() for pool in _POOLS for key in backend._cache_keys(pool, backend._hashes(_PAGES))
        ]
    print(json.dumps({"parts": backend.verification.fingerprint, "tags": _tags(), "keys": keys}))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
