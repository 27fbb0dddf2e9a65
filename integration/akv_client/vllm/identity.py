"""Checks that a vLLM configuration is supported, and derives block hashes from it."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import torch
import vllm
from vllm.config import ModelConfig, VllmConfig
from vllm.logger import init_logger
from vllm.platforms import current_platform
from vllm.v1.core.kv_cache_utils import generate_block_hash_extra_keys
from vllm.v1.kv_cache_interface import KVCacheConfig, KVCacheSpec
from vllm.v1.kv_cache_layout import KVCacheLayout
from vllm.v1.request import Request

from akv_client.connector.keys import (
    AdapterFingerprints,
    block_hash,
    describe_hf_config,
    fingerprint,
    hash_files,
    weight_files,
)

logger = init_logger("vllm.akv")

# By name, because vLLM 0.35 splits FullAttentionSpec into AttentionSpec and the group's manager.
_SUPPORTED_KINDS = {"FullAttentionSpec", "MLAAttentionSpec", "AttentionSpec", "FullAttentionManager"}


class UnsupportedLayoutError(ValueError):
    """The engine's KV cache cannot be stored as whole, independent blocks."""

    def __init__(self, feature: str, fix: str) -> None:
        super().__init__(f"AkvConnector does not support {feature}; {fix}")


def layer_specs(group: Any) -> dict[str, KVCacheSpec]:
    """Return the spec of each layer in a KV cache group."""
    shared = getattr(group, "kv_cache_spec", group)  # In vLLM 0.35, the group itself has the layers' specs.
    return getattr(shared, "kv_cache_specs", None) or dict.fromkeys(group.layer_names, shared)


def check_supported(config: VllmConfig, kv_config: KVCacheConfig) -> None:
    """Raise `UnsupportedLayoutError` unless the KV cache is one group of full-attention or MLA layers."""
    use_tier = "use OffloadingConnector with AkvTier instead"
    prefix_lm = "PrefixLM" in str(config.scheduler_config.scheduler_cls)
    for group in kv_config.kv_cache_groups:
        specs = layer_specs(group).values()
        kinds = {type(spec).__name__ for spec in specs}
        if manager := getattr(group, "manager_cls", None):
            kinds.add(manager.__name__)
        if unsupported := kinds - _SUPPORTED_KINDS:
            raise UnsupportedLayoutError(", ".join(sorted(unsupported)), use_tier)
        if prefix_lm or any(getattr(spec, "non_causal", False) for spec in specs):
            raise UnsupportedLayoutError("non-causal attention", "run this model without a connector")
    if len(kv_config.kv_cache_groups) != 1:
        raise UnsupportedLayoutError(f"{len(kv_config.kv_cache_groups)} KV cache groups", use_tier)
    layout = kv_config.kv_cache_layout
    if layout and not KVCacheLayout[layout].is_block_compact:
        raise UnsupportedLayoutError(f"the KV cache layout {layout}", "set VLLM_KV_CACHE_LAYOUT=LBHNC")
    parallel = config.parallel_config
    if parallel.decode_context_parallel_size > 1 or parallel.prefill_context_parallel_size > 1:
        raise UnsupportedLayoutError("context parallelism", use_tier)
    if parallel.distributed_executor_backend == "external_launcher":
        # Each rank runs its own scheduler there, and their lookups could disagree.
        raise UnsupportedLayoutError("the external_launcher executor", "use mp or ray")


def describe_platform() -> list[object]:
    """Describe the vLLM release and the hardware, which select the kernels that arrange a block's bytes."""
    if current_platform.is_cpu():
        hardware = [torch.backends.cpu.get_cpu_capability(), torch.cpu._is_amx_tile_supported()]
    else:
        hardware = [current_platform.get_device_capability()]
    return [vllm.__version__, current_platform.device_name, *hardware]


def _identify_weights(model: ModelConfig) -> object:
    source = model.model_weights or model.model
    if files := weight_files(Path(source)):
        logger.info("akv: hashing the weights in %s; set the model_id option to skip this", source)
        return hash_files(files)
    commit = getattr(model.revision, "resolved", None) or getattr(model.hf_config, "_commit_hash", None)
    if commit is None:
        raise ValueError(
            f"akv cannot identify the weights of {source}: found neither local files nor a Hub commit; "
            'set "model_id" in kv_connector_extra_config to a name that changes whenever the weights do'
        )
    return [source, commit]


def describe_model(config: VllmConfig, model_id: str | None) -> dict[str, Any]:
    """Describe the weights and every engine setting that changes the KV computed from a prompt."""
    model, speculative = config.model_config, config.speculative_config
    hf_config = model.hf_config.to_json_string(use_diff=False)
    draft = speculative and speculative.draft_model_config
    return {
        "weights": model_id or _identify_weights(model),
        "random_weights_seed": model.seed if config.load_config.load_format == "dummy" else None,
        "hf_config": describe_hf_config(hf_config),
        "code": [model.model_impl, model.code_revision],
        "dtype": [model.dtype, config.cache_config.cache_dtype],
        "quantization": [model.quantization, model.quantization_config],
        "sliding_window": model.get_sliding_window(),
        # LongRoPE chooses its scaling factors by the configured context length.
        "rope_length": model.max_model_len if "long_factor" in hf_config else None,
        "multimodal": [
            getattr(model.multimodal_config, name, None)
            for name in (
                "mm_processor_kwargs",
                "media_io_kwargs",
                "video_pruning_rate",
                "video_pruning_method",
            )
        ],
        "draft": draft and [speculative.method, draft.model, draft.revision],
        "parallel": [
            config.parallel_config.tensor_parallel_size,
            config.parallel_config.pipeline_parallel_size,
        ],
    }


class RequestHasher:
    """Computes the block hashes of requests.

    vLLM's own hashes are not reused: they depend on `PYTHONHASHSEED` and may be non-cryptographic.
    """

    def __init__(self, config: VllmConfig, block_size: int, engine_fingerprint: bytes) -> None:
        self._block_size = block_size
        self._root = engine_fingerprint
        self._lora_dtype = config.lora_config and config.lora_config.lora_dtype
        self._adapters = AdapterFingerprints()
        # With both of its caches off, vLLM numbers multimodal inputs instead of hashing their content.
        multimodal = config.model_config.multimodal_config
        self._media_is_hashed = config.cache_config.enable_prefix_caching or bool(
            multimodal and multimodal.mm_processor_cache_gb
        )

    def randomize(self) -> None:
        """Switch to hashes that no stored block has and no other engine uses."""
        self._root = os.urandom(len(self._root))

    def extend(self, hashes: list[bytes], request: Request, num_tokens: int) -> None:
        """Extend `hashes` to the full blocks of the first `num_tokens`, unless the request is uncacheable."""
        parent = self._request_root(request)
        if parent is None:
            return
        parent = hashes[-1] if hashes else parent
        media_index = 0
        for index in range(len(hashes), num_tokens // self._block_size):
            start, end = index * self._block_size, (index + 1) * self._block_size
            # LoRA name, multimodal inputs, cache_salt and prompt embeddings.
            extra, media_index = generate_block_hash_extra_keys(request, start, end, media_index)
            parent = block_hash(parent, request.all_token_ids[start:end], extra)
            hashes.append(parent)

    def _request_root(self, request: Request) -> bytes | None:
        if request.mm_features and not self._media_is_hashed:
            logger.warning_once("akv: multimodal requests bypass the cache; use --enable-prefix-caching")
            return None
        lora = request.lora_request
        if lora is None:
            return self._root
        adapter = self._adapters.get(lora.lora_int_id, lora.lora_path)
        if adapter is None:
            logger.warning_once(
                "akv: LoRA adapter %s bypasses the cache: its files are not local or have changed",
                lora.lora_name,
            )
            return None
        return fingerprint([self._root, adapter, self._lora_dtype])
