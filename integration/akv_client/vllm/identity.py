"""Checks that a vLLM configuration is supported, and describes what vLLM's block hashes leave out."""

from __future__ import annotations

import os
from typing import Any

import torch
import vllm
from vllm.config import ModelConfig, VllmConfig
from vllm.distributed.kv_transfer.kv_connector.utils import get_current_attn_backends
from vllm.logger import init_logger
from vllm.model_executor.layers.mamba.mamba_utils import get_conv_state_layout
from vllm.platforms import current_platform
from vllm.v1.core.kv_cache_utils import is_mamba_group, is_mamba_prefix_caching_group
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.request import Request

from akv_client.connector.keys import AdapterFingerprints, describe_hf_config, fingerprint, identify_weights

logger = init_logger("vllm.akv")

_PER_RANK_FIELDS = ("num_kv_heads", "page_size_padded")


class UnsupportedError(ValueError):
    """akv cannot ensure that the engine's output stays the same, or that its requests do not fail."""

    def __init__(self, feature: str, fix: str) -> None:
        super().__init__(f"AkvConnector does not support {feature}; {fix}")


def check_supported(config: VllmConfig, kv_config: KVCacheConfig) -> None:
    """Raise `UnsupportedError` for a configuration in which a restored block could be wrong."""
    model, no_connector = config.model_config, "run this model without a connector"
    if not (current_platform.is_xpu() or hasattr(torch.ops._C_cache_ops, "swap_blocks_batch")):
        raise UnsupportedError(f"the {current_platform.device_name} platform", "vLLM offloads only from GPUs")
    prefix_lm = "PrefixLM" in str(config.scheduler_config.scheduler_cls)
    if prefix_lm or not getattr(model.hf_text_config, "is_causal", True):
        raise UnsupportedError("non-causal attention", no_connector)
    if model.pooler_config and not model.is_prefix_caching_supported:
        raise UnsupportedError("pooling that needs every token's output", no_connector)
    if any(is_mamba_group(g) and not is_mamba_prefix_caching_group(g) for g in kv_config.kv_cache_groups):
        raise UnsupportedError("recurrent state without prefix caching", "add --enable-prefix-caching")
    if not config.cache_config.prefix_caching_hash_algo.startswith("sha256"):
        raise UnsupportedError("block hashes that can collide", "use --prefix-caching-hash-algo sha256")
    if config.parallel_config.distributed_executor_backend == "external_launcher":
        # Each rank runs its own scheduler there, and their lookups could disagree.
        raise UnsupportedError("the external_launcher executor", "use mp or ray")


def describe_worker(
    config: VllmConfig, kv_config: KVCacheConfig, kv_caches: dict[str, torch.Tensor], canonical: bool
) -> list[object]:
    """Describe the arrangement of a worker's bytes. If it is `canonical`, the number of ranks is left out."""
    if current_platform.is_cpu():
        hardware = [torch.backends.cpu.get_cpu_capability(), torch.cpu._is_amx_tile_supported()]
    else:
        hardware = [current_platform.get_device_capability()]
    backends = sorted(backend.get_name() for backend in get_current_attn_backends(config))
    description = [vllm.__version__, current_platform.device_name, hardware, backends]
    description += [kv_config.kv_cache_layout, get_conv_state_layout()]
    for number, group in enumerate(kv_config.kv_cache_groups):
        for name, spec in group.kv_cache_specs.items():
            fields = {k: v for k, v in vars(spec).items() if not (canonical and k in _PER_RANK_FIELDS)}
            description.append([number, name, type(spec).__name__, fields])
            if not canonical and name in kv_caches:
                description.append(kv_caches[name].shape[1:])
    if not canonical:
        names = ("tensor", "pipeline", "prefill_context", "decode_context")
        description += [getattr(config.parallel_config, f"{name}_parallel_size") for name in names]
        description.append(config.parallel_config.cp_kv_cache_interleave_size)
    return description


def _hub_commit(model: ModelConfig) -> str | None:
    return getattr(model.revision, "resolved", None) or getattr(model.hf_config, "_commit_hash", None)


def describe_model(config: VllmConfig, model_id: str | None) -> dict[str, Any]:
    """Describe the weights and every engine setting that changes the KV computed from a prompt."""
    model, speculative = config.model_config, config.speculative_config
    hf_config = model.hf_config.to_json_string(use_diff=False)
    source = model.model_weights or model.model
    draft = speculative and speculative.draft_model_config
    return {
        "weights": model_id or identify_weights(source, lambda: _hub_commit(model), logger),
        "random_weights_seed": model.seed if config.load_config.load_format == "dummy" else None,
        "hf_config": describe_hf_config(hf_config),
        "code": [model.model_impl, model.code_revision],
        "dtype": [model.dtype, config.cache_config.cache_dtype],
        "quantization": [model.quantization, model.quantization_config],
        "sliding_window": [model.get_sliding_window(), config.cache_config.swa_bounded_replay],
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
        "hashes": [
            config.cache_config.prefix_caching_hash_algo,
            os.getenv("PYTHONHASHSEED"),
            config.num_hash_lookahead_tokens,
        ],
    }


def request_root(
    config: VllmConfig, engine_root: bytes, request: Request, adapters: AdapterFingerprints
) -> bytes | None:
    """Return the prefix of a request's keys, or None if its hashes do not identify its blocks."""
    if request.resumable:  # Streaming input rewrites the end of the prompt.
        return None
    # With both of its caches off, vLLM numbers multimodal inputs instead of hashing their content.
    if request.mm_features and not (
        config.cache_config.enable_prefix_caching
        or config.model_config.multimodal_config.mm_processor_cache_gb
    ):
        logger.warning_once("akv: multimodal requests bypass the cache; use --enable-prefix-caching")
        return None
    lora = request.lora_request
    if lora is None:
        return engine_root
    # vLLM hashes only an adapter's name and path.
    if adapter := adapters.get(lora.lora_path):
        return fingerprint([engine_root, adapter, config.lora_config.lora_dtype])
    logger.warning_once(
        "akv: LoRA adapter %s bypasses the cache: its files are not local or have changed", lora.lora_name
    )
    return None
