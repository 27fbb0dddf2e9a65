"""Describes what determines a page's bytes, apart from the request, which SGLang's page hash covers."""

from __future__ import annotations

import json
import logging
import os
from importlib.metadata import version

import sglang
from sglang.srt import runtime_context
from sglang.srt.distributed.utils import get_pp_layer_partition
from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig
from sglang.srt.mem_cache.pool_host.mamba import MambaPoolHost
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost

from akv_client.connector.sources import Sources, describe_load_format, describe_remote_code

logger = logging.getLogger(__name__)

# Variables that change the model's code, the precision of its numbers, or the meaning of a page's bytes.
_MODEL_VARIABLES = (
    "SGLANG_AITER_KV_CACHE_LAYOUT",
    "SGLANG_CPU_QUANTIZATION",
    "SGLANG_DSV4_COMPRESSED_KV_LAYOUT",
    "SGLANG_DSV4_COMPRESS_STATE_DTYPE",
    "SGLANG_DSV4_FP4_EXPERTS",
    "SGLANG_DSV4_KV_LAYOUT",
    "SGLANG_DSV4_UNIFIED_KV_FP8",
    "SGLANG_EXTERNAL_MM_MODEL_ARCH",
    "SGLANG_EXTERNAL_MODEL_PACKAGE",
    "SGLANG_FP4_IGNORED_LAYERS",
    "SGLANG_FP8_IGNORED_LAYERS",
    "SGLANG_HUMMING_INPUT_QUANT_CONFIG",
    "SGLANG_HUMMING_ONLINE_QUANT_CONFIG",
    "SGLANG_MAMBA_CONV_DTYPE",
    "SGLANG_MAMBA_SSM_DTYPE",
    "SGLANG_MINIMAX_M3_AMD_KV_FORMAT",
    "SGLANG_MOE_NVFP4_DISPATCH",
    "SGLANG_NVFP4_CKPT_FP8_GEMM_IN_ATTN",
    "SGLANG_NVFP4_CKPT_FP8_NEXTN_MOE",
    "SGLANG_NVFP4_ONLINE_DENSE_LINEAR",
    "SGLANG_OPT_MINIMAX_M3_FP8_INDEX_CACHE",
    "SGLANG_ROCM_GDN_ONLINE_MXFP4",
    "SGLANG_ROCM_MUSE_DENSE_FP8",
    "SGLANG_ROCM_MUSE_PREFILL_DENSE_FP8",
    "SGLANG_ROPE_CACHE_FP32",
    "SGLANG_TRITON_FP8_PREFILL_ATTN",
    "SGLANG_USE_HND_KVCACHE",
)
_PROCESSOR_VARIABLES = (
    "SGLANG_EXTERNAL_MM_PROCESSOR_PACKAGE",
    "SGLANG_IMAGE_MAX_PIXELS",
    "SGLANG_RESIZE_RESAMPLE",
)


def describe_model(model_id: str | None) -> dict[str, object]:
    """Describe the model and the server settings that shape its KV, by content. This reads the model's files.

    Args:
        model_id: Stands for the model's large weight files, which are then not read.

    Returns:
        The parts of the engine's fingerprint, by name.

    Raises:
        ValueError: Weights are neither local nor on the Hub, and `model_id` is None.
    """
    sources = Sources()
    model = runtime_context.process_model_config()
    settings = runtime_context.get_model()
    tokenizer = runtime_context.get_serving().tokenizer_path or settings.model_path
    # Page hashes cover only the name and path of these adapters. Those loaded later get a random id.
    adapters = runtime_context.get_lora().lora_paths or ()
    return {
        "weights": model_id,
        # For a model in an object store, `model.model_path` is a local copy of its small files.
        "files": [
            sources.files(model.model_path, model.revision),
            sources.files(tokenizer, settings.revision),
        ],
        "config": _describe_config(sources),
        "code": _describe_code(),
        "dtype": _describe_dtypes(),
        "quantization": _describe_quantization(sources),
        "environment": {name: sources.settings(os.getenv(name)) for name in _MODEL_VARIABLES},
        "processor": _describe_processor(sources),
        "draft": _describe_draft(sources),
        "adapters": {adapter.lora_name: sources.files(adapter.lora_path) for adapter in adapters},
    }


def _describe_config(sources: Sources) -> object:
    model = runtime_context.process_model_config()
    settings = runtime_context.get_model()
    execution = runtime_context.get_exec()
    features = execution.features
    hf_config = model.hf_config.to_json_string(use_diff=False)  # Includes --json-model-override-args.
    return {
        "hf_config": sources.settings(json.loads(hf_config)),
        "load_format": describe_load_format(settings.load_format),
        # LongRoPE chooses its scaling factors by the configured context length.
        "rope_length": model.context_len if "long_factor" in hf_config else None,
        "embedding": settings.is_embedding,
        "loops": [
            settings.training_free_loop,
            settings.inkling2_loop_num_passes,
            settings.inkling2_loop_share_cache,
        ],
        "replay": [features.enable_encoder_swa_bounded_replay, features.enable_decoder_swa_bounded_replay],
        "diffusion": [
            execution.dllm.dllm_algorithm,
            sources.settings(execution.dllm.dllm_algorithm_config, "path"),
        ],
        "lora_modules": runtime_context.get_lora().lora_target_modules,
    }


def _describe_code() -> object:
    model = runtime_context.process_model_config()
    settings = runtime_context.get_model()
    execution = runtime_context.get_exec()
    kernel = execution.kernel
    mamba = execution.mamba
    auto_map = model.hf_config.to_dict().get("auto_map") if settings.trust_remote_code else None
    return {
        "releases": [sglang.__version__, version("transformers")],
        "model": settings.model_impl,
        "remote": describe_remote_code(auto_map, None) if auto_map else None,
        "attention": [
            kernel.attention_backend,
            kernel.prefill_attention_backend,
            kernel.decode_attention_backend,
            kernel.dsv4_attn_backend,
        ],
        "states": [
            mamba.linear_attn_backend,
            mamba.linear_attn_prefill_backend,
            mamba.linear_attn_decode_backend,
            mamba.mamba_backend,
        ],
        "deterministic": execution.deterministic.enable_deterministic_inference,
    }


def _describe_dtypes() -> object:
    settings = runtime_context.get_model()
    execution = runtime_context.get_exec()
    kernel = execution.kernel
    mamba = execution.mamba
    return {
        "model": [runtime_context.process_model_config().dtype, execution.features.enable_tf32_matmul],
        "kv": [settings.kv_cache_dtype, kernel.prefill_kv_cache_dequant_dtype],
        "state": [
            mamba.mamba_ssm_dtype,
            mamba.enable_int8_mamba_checkpoint,
            mamba.enable_mamba_cache_stochastic_rounding,
        ],
        "indexer": [
            kernel.enable_fp4_indexer,
            kernel.enable_dsa_fp4_indexer,
            kernel.enable_deepseek_v4_fp4_indexer,
            settings.indexer_kv_cache_dtype,
            settings.qsa_indexer_dtype,
        ],
    }


def _describe_quantization(sources: Sources) -> object:
    settings = runtime_context.get_model()
    execution = runtime_context.get_exec()
    moe = execution.moe
    paths = [
        settings.quantization_param_path,
        settings.modelopt_checkpoint_restore_path,
        settings.rl_quant_profile,
        moe.kt_weight_path,
    ]
    return {
        "method": [runtime_context.process_model_config().quantization, settings.modelopt_quant],
        "files": sources.settings(paths, "path"),
        "activations": [
            execution.comm.enable_quant_communications,
            moe.enable_w4a4_mxfp4_megamoe,
            moe.flashinfer_mxfp4_moe_precision,
        ],
        "cpu_experts": [moe.kt_method, moe.kt_num_gpu_experts, moe.kt_max_deferred_experts_per_token],
    }


def _describe_processor(sources: Sources) -> object:
    media = runtime_context.get_mm()
    return [
        sources.settings(media.mm_process_config),
        media.image_processor_backend,
        runtime_context.get_exec().kernel.enable_precise_embedding_interpolation,
        [os.getenv(name) for name in _PROCESSOR_VARIABLES],
    ]


def _describe_draft(sources: Sources) -> object:
    speculative = runtime_context.get_spec()
    if not speculative.speculative_algorithm:
        return None
    settings = runtime_context.get_model()
    source = speculative.speculative_draft_model_path
    revision = speculative.speculative_draft_model_revision
    is_separate = source and source != settings.model_path
    return [
        speculative.speculative_algorithm,
        sources.files(source, revision) if is_separate else revision,
        sources.files(speculative.uno_lora_path) if speculative.uno_lora_path else None,
        sources.settings(settings.decrypted_draft_config_file, "path"),
        speculative.speculative_draft_load_format,
        speculative.speculative_draft_attention_backend,
        [speculative.speculative_draft_kv_cache_dtype, speculative.speculative_draft_model_quantization],
        [speculative.speculative_draft_window_size, speculative.speculative_draft_sink_size],
    ]


def describe_rank(config: HiCacheStorageConfig, pool: object) -> dict[str, object]:
    """Describe this rank's slice of a page. Tensor-parallel ranks with identical KV (MLA) share one."""
    # Even an MLA model divides its recurrent states and the heads of an MHA draft among the ranks.
    replicated = config.is_rank_replicated and not isinstance(pool, (MambaPoolHost, MHATokenToKVPoolHost))
    return {
        "tensor": None if replicated else [config.tp_rank, config.tp_size],
        "pipeline": [config.pp_rank, config.pp_size, get_pp_layer_partition(config.pp_size)],
        "context": [config.attn_cp_rank, config.attn_cp_size],
    }
