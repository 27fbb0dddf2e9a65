"""Describes the model and the settings that affect the computed KV, for the engine's fingerprint.

Settings that only choose among kernels for the same arithmetic are omitted. Such kernels differ only in
rounding, which also varies with the batch size. `tests/engines/vllm/settings.txt` classifies every setting.
"""

from __future__ import annotations

import json

import vllm
from vllm import envs
from vllm.config import KernelConfig, ModelConfig, VllmConfig

from akv_client.identity.sources import Sources, describe_remote_code
from akv_client.vllm.code_identity import describe_config_class
from akv_client.vllm.compat import compile_factors, config_revision, lookahead_tokens, settings

# Environment variables that change the precision of weights or activations, or the format of a block. Each
# vLLM release defines only some of these variables.
_PRECISION_VARIABLES = (
    "AITER_SITUV2_A8W4",
    "VLLM_B12X_MOE_FP4_FORCE_A16",
    "VLLM_BATCH_INVARIANT",
    "VLLM_CPU_INT4_W4A8",
    "VLLM_DEEPEPLL_NVFP4_DISPATCH",
    "VLLM_DISABLED_KERNELS",
    "VLLM_FLASHINFER_MOE_A2A_LOW_PRECISION_COMBINE",
    "VLLM_FLOAT32_MATMUL_PRECISION",
    "VLLM_FP8_MOE_REQUANT",
    "VLLM_FP8_MOE_REQUANT_ACT",
    "VLLM_HUMMING_INPUT_QUANT_CONFIG",
    "VLLM_HUMMING_ONLINE_QUANT_CONFIG",
    "VLLM_HUMMING_USE_F16_ACCUM",
    "VLLM_KIMI_K3_AUX_ATTN_RES_STREAM",
    "VLLM_MARLIN_INPUT_DTYPE",
    "VLLM_MLA_DISABLE",
    "VLLM_MOE_ROUTING_SIMULATION_STRATEGY",
    "VLLM_ROCM_FP8_MFMA_PAGE_ATTN",
    "VLLM_ROCM_MUSE_MOE_ONLINE_QUANT",
    "VLLM_ROCM_MUSE_MOE_REDUCE_DTYPE",
    "VLLM_ROCM_QUICK_REDUCE_QUANTIZATION",
    "VLLM_ROCM_SHUFFLE_KV_CACHE_LAYOUT",
    "VLLM_ROCM_USE_AITER",
    "VLLM_ROCM_USE_AITER_FP4BMM",
    "VLLM_ROCM_USE_AITER_FP8BMM",
    "VLLM_ROCM_USE_AITER_MOE_A4W4_DSV4",
    "VLLM_ROCM_USE_AITER_MOE_SITUV2",
    "VLLM_ROCM_USE_AITER_MOE_SITUV2_A8W4",
    "VLLM_STRICT_QUANT_SCHEME",
    "VLLM_TEST_FORCE_FP8_MARLIN",
    "VLLM_USE_DEEP_GEMM_E8M0",
    "VLLM_XPU_INC_WNA16_BACKEND",
    "VLLM_XPU_SUPPORT_FP8_QUERY",
)


def describe_model(config: VllmConfig, model_id: str | None) -> dict[str, object]:
    """Describe the model and its settings by content, except for the weights that vLLM's loader reads.

    This function blocks while it reads the model's other files, such as the configuration and tokenizer, and
    the files of any other model that they refer to.

    Args:
        config: The engine's configuration.
        model_id: An optional label with which the operator separates models that akv cannot distinguish.

    Returns:
        Parts of the engine's fingerprint, by name.

    Raises:
        OSError: A file cannot be read.
    """
    sources = Sources()
    model = config.model_config
    cache = config.cache_config
    return {
        "model_id": model_id,
        "files": [
            sources.files(model.model, model.revision),
            sources.files(model.hf_config_path or model.model, config_revision(model)),
            sources.files(model.tokenizer, model.tokenizer_revision),
        ],
        "config": [
            _describe_config(model, sources),
            cache.kv_sharing_fast_prefill,
            config.attention_config.use_non_causal,
            config.diffusion_config,
            settings(cache, "swa_bounded_replay"),
            settings(config.attention_config, "indexer_sparse_logits"),
        ],
        "code": [_describe_code(model, sources), _describe_extensions(config, sources)],
        "dtype": _describe_dtypes(config),
        "quantization": _describe_quantization(model, config.kernel_config),
        "environment": _describe_environment(),
        "processor": _describe_processor(model, sources),
        "draft": _describe_draft(config, sources),
        "hashes": lookahead_tokens(config),
    }


def name_settings(config: VllmConfig, chunk_tokens: int) -> dict[str, object]:
    """Return the settings that users change most often, for `akv_client.usage.changes`."""
    model = config.model_config
    return {
        "engine": "vLLM",
        "vLLM release": vllm.__version__,
        "model": model.model,
        "tensor parallel size": config.parallel_config.tensor_parallel_size,
        "pipeline parallel size": config.parallel_config.pipeline_parallel_size,
        "dtype": model.dtype,
        "KV cache dtype": config.cache_config.cache_dtype,
        "quantization": model.quantization,
        "block size": config.cache_config.block_size,
        "chunk length": chunk_tokens,
    }


def _describe_environment() -> object:
    variables = envs.environment_variables
    return {name: variables[name]() for name in _PRECISION_VARIABLES if name in variables}


def _describe_config(model: ModelConfig, sources: Sources) -> object:
    hf_config = model.hf_config.to_json_string(use_diff=False)  # Includes --hf-overrides.
    return {
        "hf_config": sources.settings(json.loads(hf_config)),
        "sliding_window": model.get_sliding_window(),
        # LongRoPE chooses its scaling factors by the configured context length.
        "rope_length": model.max_model_len if "long_factor" in hf_config else None,
    }


def _describe_code(model: ModelConfig, sources: Sources) -> object:
    """Describe which code the model uses. `describe_code` hashes the code that each worker has installed."""
    auto_map = model.hf_config.to_dict().get("auto_map") if model.trust_remote_code else None
    return [
        model.using_transformers_backend(),
        model.model_class_overrides,
        _describe_model_class(model),
        describe_config_class(model),
        describe_remote_code(auto_map, model.code_revision) if auto_map else None,
        sources.files(model.model, model.code_revision or model.revision) if auto_map else None,
    ]


def _describe_model_class(model: ModelConfig) -> object:
    """Describe the class that a plugin has registered for the model's architecture, if any."""
    entry = model.registry.models.get(model.architecture)
    if entry is None:
        return None
    if hasattr(entry, "model_cls"):
        return _describe_foreign_class(f"{entry.model_cls.__module__}.{entry.model_cls.__name__}")
    return _describe_foreign_class(f"{entry.module_name}.{entry.class_name}")


def _describe_foreign_class(name: str) -> str | None:
    """Return a class's qualified name, or None if the class is part of vLLM."""
    return None if name.partition(".")[0] == "vllm" else name


def _describe_extensions(config: VllmConfig, sources: Sources) -> object:
    """Describe a custom worker class and `additional_config`, which has the free-form settings of plugins.

    Keys that end in `_backend` are omitted, because vLLM uses them only to choose kernels.
    """
    additional = config.additional_config
    options: object
    if isinstance(additional, dict):
        options = {name: value for name, value in additional.items() if not name.endswith("_backend")}
    else:
        options = compile_factors(additional)
    return [_describe_foreign_class(config.parallel_config.worker_cls), sources.settings(options)]


def _describe_quantization(model: ModelConfig, kernels: KernelConfig) -> object:
    if model.quantization is None and model.quantization_config is None:
        return None
    # The choice of kernel matters for a quantized model, because only some kernels also quantize activations.
    backends = settings(kernels, "moe_backend", "linear_backend", "linear_backend_per_quant")
    return [model.quantization, model.quantization_config, backends]


def _describe_dtypes(config: VllmConfig) -> object:
    cache = config.cache_config
    attention = config.attention_config
    return {
        "model": settings(config.model_config, "dtype", "override_attention_dtype"),
        "kv": settings(cache, "cache_dtype", "sliding_window_cache_dtype", "kv_cache_dtype_skip_layers"),
        "state": [
            cache.mamba_cache_dtype,
            cache.mamba_ssm_cache_dtype,
            settings(cache, "use_kda_recoverssm", "use_replayssm"),
            config.mamba_config.enable_stochastic_rounding,
        ],
        "query": [
            attention.disable_flashinfer_q_quantization,
            attention.use_prefill_query_quantization,
            attention.use_trtllm_attention,
        ],
        "indexer": settings(attention, "indexer_kv_dtype", "indexer_logits_dtype", "use_fp4_indexer_cache"),
    }


def _describe_processor(model: ModelConfig, sources: Sources) -> object:
    media = model.multimodal_config
    if media is None:
        return None
    return {
        "decoding": [sources.settings(media.media_io_kwargs), envs.VLLM_VIDEO_LOADER_BACKEND],
        "processing": [
            sources.settings(media.mm_processor_kwargs or {}),
            settings(media, "mm_device_do_normalize"),
            model.tokenizer_mode,
        ],
        "encoder": [media.mm_encoder_attn_dtype, sources.settings(media.mm_encoder_fp8_scale_path, "path")],
        "pruning": settings(media, "video_pruning_rate", "video_pruning_method"),
        "hashes": settings(media, "mm_hasher_algorithm"),
    }


def _describe_draft(config: VllmConfig, sources: Sources) -> object:
    """Describe the draft model, whose layers have KV in the same blocks."""
    speculative = config.speculative_config
    if speculative is None or speculative.draft_model_config is None:
        return None
    draft = speculative.draft_model_config
    target = config.model_config
    # With methods such as MTP and n-gram, the draft's configuration refers to the target model's files.
    is_part_of_target = draft.model == target.model and draft.revision is None
    return [
        settings(speculative, "method", "custom_method", "subfolder", "use_heterogeneous_vocab"),
        sources.settings(*settings(speculative, "speculator_options")),
        sources.files(draft.model, target.revision if is_part_of_target else draft.revision),
        _describe_config(draft, sources),
        _describe_code(draft, sources),
        [draft.dtype, speculative.kv_cache_dtype, draft.quantization, draft.quantization_config],
    ]
