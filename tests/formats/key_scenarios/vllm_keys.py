"""Prints the vLLM connector's keys for a hybrid, multimodal model with a draft, on two ranks."""

from __future__ import annotations

import json
import math
import sys
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from akv_client.identity.keys import fingerprint_parts
from akv_client.identity.verification import VerificationSalt
from akv_client.vllm.chunks.geometry import Span
from akv_client.vllm.weights.messages import Identity, WeightReport
from akv_client.vllm.weights.tracker import WeightTracker

from tests.formats.key_scenarios import stand_ins
from tests.formats.key_scenarios.stand_ins import evaluate, values

_CHUNK = 32
_DRAFT = "config.speculative_config.draft_model_config"
_MANAGERS = "vllm.v1.core.single_type_kv_cache_manager"
_REQUESTS: dict[str, dict[str, Any]] = {
    "plain": {},
    "salted": {"cache_salt": "tenant"},
    "verification": {"cache_salt": VerificationSalt("1" * 32, "2" * 32).for_engine},
    "adapter": {"adapter": True},
    "image": {"image": True},
}


@dataclass
class _AttentionSpec:
    block_size: int
    num_kv_heads: int
    max_tp_shards: int


@dataclass
class _Feature:
    identifier: str
    modality: str
    data: object
    mm_position: object


def _module(name: str) -> Any:
    """Import a module of the connector, which is possible only after `stand_ins.install`."""
    return import_module(f"akv_client.vllm.{name}")


def _configure(model: Path) -> None:
    for owner in ("config.model_config", _DRAFT):
        values.update({f"{owner}.{name}": str(model) for name in ("model", "tokenizer", "hf_config_path")})
        values[f"{owner}.hf_config.to_json_string()"] = '{"long_factor": [1], "transformers_version": "1"}'
        values[f"{owner}.hf_config.to_dict()"] = {"auto_map": {"AutoModel": "modeling.Model"}}
        values[f"{owner}.registry.models"] = {}
    parallel = {"tensor_parallel_size": 2, "world_size": 2, "worker_cls": "plugin.Worker"}
    parallel |= {"prefill_context_parallel_size": 1, "decode_context_parallel_size": 1}
    values.update({f"config.parallel_config.{name}": value for name, value in parallel.items()})
    values.update(
        {
            "vllm.__version__": "0.36.0",
            "config.additional_config": {"option": 1, "some_backend": "ignored"},
            "config.ec_transfer_config": None,
            "config.num_hash_lookahead_tokens": 1,
            f"{_MANAGERS}.ChunkedLocalAttentionManager.Params": type("Params", (), {}),
            "vllm.v1.kv_cache_interface.AttentionSpec": _AttentionSpec,
            "vllm.v1.kv_cache_interface.MambaSpec": type("MambaSpec", (), {"tp_replicated": False}),
            "vllm.v1.core.kv_cache_utils.resolve_dcp_kv_block_size": lambda _group, _size: 16,
        }
    )


def _create_group(manager: str, shards: int) -> object:
    spec = _AttentionSpec(block_size=16, num_kv_heads=2, max_tp_shards=shards)
    return SimpleNamespace(
        manager_cls=type(manager, (), {}),
        manager_config=evaluate("manager_config"),
        sliding_window_reach=15,
        kv_cache_specs={manager: spec},
    )


def _create_workers(config: Any, kv_config: Any) -> list[object]:
    layout = _module("layout")
    tensor = evaluate("tensor")
    values.update({"tensor.shape": (8, 2, 16, 32)})
    tensors = {layer: tensor for group in kv_config.kv_cache_groups for layer in group.kv_cache_specs}
    _module("compat").layer_pages = lambda *_: []  # The addresses of the pages are in no key.
    workers: list[object] = []
    for rank in range(2):
        values["config.parallel_config.rank"] = rank
        code = _module("code_identity").describe_code(config)
        description = code | layout.describe_worker(config, kv_config, tensors)
        slices = layout.find_pages(config, kv_config, tensors)
        workers.append(
            SimpleNamespace(node="", block_bytes=slices, chunk_tokens=_CHUNK, description=description)
        )
    return workers


def _create_request(
    name: str, cache_salt: str | None = None, adapter: bool = False, image: bool = False
) -> Any:
    media = _module("media")
    media._has_content = lambda _feature: True
    values["torch.Tensor"] = bytes
    position = SimpleNamespace(offset=40, length=4, is_embed=None)
    values["pixels.get_data()"] = {"pixel_values": 1}
    feature = _Feature("uuid", "image", evaluate("pixels"), position)
    lora = SimpleNamespace(
        lora_int_id=1, lora_name="a", lora_path="a", load_inplace=False, is_3d_lora_weight=False
    )
    return SimpleNamespace(
        request_id=name,
        all_token_ids=range(2 * _CHUNK + 1),
        num_prompt_tokens=2 * _CHUNK + 1,
        cache_salt=cache_salt,
        mm_features=[feature] if image else [],
        lora_request=lora if adapter else None,
        prompt_embeds=None,
        resumable=False,
        block_hashes=[],
        update_block_hashes=lambda: None,
    )


def main(directory: Path) -> None:
    _configure(directory / "model")
    stand_ins.install(directory)
    scheduler = _module("scheduler")
    config = evaluate("config")
    groups = [_create_group("FullAttentionManager", 1), _create_group("SlidingWindowManager", 2)]
    kv_config = SimpleNamespace(kv_cache_groups=groups, kv_cache_layout="layout", num_blocks=8)
    workers = _create_workers(config, kv_config)
    geometry = scheduler._create_geometry(config, kv_config, workers)
    description = scheduler._describe_engine(config, "name", workers, geometry.chunk_tokens)

    digest, record_keys = stand_ins.identify_weights(directory / "model")
    model = Identity(b"version", digest)
    weights = WeightTracker([WeightReport(0, 0, model)], adapter_timeout=math.inf)
    identifier = _module("request_keys").RequestIdentifier(config, description, weights, _CHUNK, False)
    chunks = [Span(0, 0, _CHUNK), Span(0, _CHUNK, 2 * _CHUNK), Span(1, 2 * _CHUNK - 16, 2 * _CHUNK)]
    keys = {"checkpoint": record_keys}
    for name, fields in _REQUESTS.items():
        request = _create_request(name, **fields)
        identifier.add(request)
        while not identifier.identify(request):
            query = weights.take_query(())
            answers = dict.fromkeys(query.wanted, Identity(b"adapter", b"adapter"))
            weights.receive([WeightReport(0, query.step, model, {}, answers)])
        keys[name] = [key.hex() for key in geometry.keys(identifier.keys(name).hashes(), chunks)]
    print(json.dumps({"parts": fingerprint_parts(description), "keys": keys}))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
