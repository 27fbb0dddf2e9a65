"""Describes the model, settings and rank that determine a page's bytes. SGLang hashes the request itself."""

from __future__ import annotations

import inspect
import json
import os
from typing import Any

import sglang
from sglang.srt import runtime_context
from sglang.srt.distributed.utils import get_pp_layer_partition
from sglang.srt.environ import envs
from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig
from sglang.srt.mem_cache.pool_host.mamba import MambaPoolHost
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost
from sglang.srt.model_executor.hook_manager import resolve_callable

from akv_client.identity.sources import Sources, describe_remote_code
from akv_client.sglang.code_identity import describe_code
from akv_client.sglang.refusals import REFUSED_SETTINGS, REFUSED_VARIABLES, REFUSED_WINDOW_BACKENDS
from akv_client.sglang.settings import (
    MODEL_SETTINGS,
    MODEL_VARIABLES,
    PROCESSOR_VARIABLES,
)


def check_settings() -> None:
    """Raise `ValueError` for a setting or a variable with which akv could return a wrong page, or crash."""
    context = runtime_context.get_context()
    for name, reason in REFUSED_SETTINGS.items():
        if context.config_leaf(name):
            raise ValueError(f"akv does not support --{name.replace('_', '-')}, because {reason}; remove it")
    for name, reason in REFUSED_VARIABLES.items():
        variable = getattr(envs, name)
        if variable.get() != variable.default:
            raise ValueError(f"akv does not support {name}, because {reason}; unset it")
    is_attached_later = not runtime_context.get_server_args().hicache_storage_backend
    # With data-parallel attention, a busy rank could refuse an attach request that the other ranks accept.
    if is_attached_later and runtime_context.get_parallel().attn_dp_enabled:
        raise ValueError("with data-parallel attention, akv must be the storage backend from the start")
    kernel = runtime_context.get_exec().kernel
    for override in (kernel.prefill_attention_backend, kernel.decode_attention_backend):
        backend = override or kernel.attention_backend
        if backend in REFUSED_WINDOW_BACKENDS and runtime_context.process_model_config().is_hybrid_swa:
            raise ValueError(
                f"akv does not support {backend} attention with a sliding window, because SGLang reads the "
                "wrong KV; choose another --attention-backend"
            )


def describe_model(model_id: str | None) -> dict[str, object]:
    """Describe the model and the server settings that affect its KV cache, excluding the weights.

    The model's files other than its checkpoint are read and identified by content. `WeightTagger` identifies
    the weights and adapters.

    Args:
        model_id: The connector option that separates this engine's pages from those of other engines.

    Returns:
        Parts of the engine's fingerprint, by name.
    """
    sources = Sources()
    context = runtime_context.get_context()
    variables = [name for name in MODEL_VARIABLES if name in os.environ]
    return {
        "model_id": model_id,
        "files": _describe_files(sources),
        "config": _describe_config(sources),
        "code": _describe_code_choice(),
        **describe_code(),
        "hooks": _describe_hooks(sources),
        "dtype": _describe_dtypes(),
        "quantization": _describe_quantization(sources),
        "settings": {name: context.config_leaf(name) for name in MODEL_SETTINGS},
        "environment": {name: sources.settings(os.environ[name]) for name in variables},
        "processor": _describe_processor(sources),
        "draft": _describe_draft(sources),
    }


def name_settings(config: HiCacheStorageConfig, page_size: int) -> dict[str, object]:
    """Return the settings that users change most often, for `akv_client.usage.changes`."""
    model = runtime_context.process_model_config()
    return {
        "engine": "SGLang",
        "SGLang release": sglang.__version__,
        "model": _at_startup("model_path"),
        "tensor parallel size": config.tp_size,
        "pipeline parallel size": config.pp_size,
        "dtype": model.dtype,
        "KV cache dtype": runtime_context.get_model().kv_cache_dtype,
        "quantization": model.quantization,
        "page size": page_size,
    }


def _at_startup(name: str) -> Any:
    """Return the value that a setting had at startup.

    A weight update from disk overwrites settings such as `model_path`, although it loads only the weights.
    """
    return runtime_context.get_server_args().resolved_dict()[name]


def _describe_files(sources: Sources) -> object:
    model = runtime_context.process_model_config()
    settings = runtime_context.get_model()
    original = _at_startup("model_path")
    # For a model in an object store, `model.model_path` is a local copy of its small files.
    path = model.model_path if settings.model_path == original else original
    tokenizer = runtime_context.get_serving().tokenizer_path or original
    return [sources.files(path, model.revision), sources.files(tokenizer, settings.revision)]


def _describe_hooks(sources: Sources) -> object:
    """Describe each forward hook by its configuration and the file that defines its factory."""
    hooks = []
    for hook in runtime_context.get_context().config_leaf("forward_hooks") or ():
        if not hook.get("hook_factory"):  # SGLang skips a hook without a factory.
            continue
        try:
            file = inspect.getfile(resolve_callable(hook["hook_factory"]))
        except TypeError as error:
            raise ValueError(f"akv cannot find the code of {hook['hook_factory']}; use a function") from error
        hooks.append([sources.settings(hook), sources.settings(file, "path")])
    return hooks


def _describe_config(sources: Sources) -> object:
    model = runtime_context.process_model_config()
    settings = runtime_context.get_model()
    features = runtime_context.get_exec().features
    hf_config = model.hf_config.to_json_string(use_diff=False)  # Includes --json-model-override-args.
    return {
        "hf_config": sources.settings(json.loads(hf_config)),
        # LongRoPE chooses its scaling factors by the configured context length.
        "rope_length": model.context_len if "long_factor" in hf_config else None,
        "embedding": settings.is_embedding,
        "loops": [
            settings.training_free_loop,
            settings.inkling2_loop_num_passes,
            settings.inkling2_loop_share_cache,
        ],
        "replay": [features.enable_encoder_swa_bounded_replay, features.enable_decoder_swa_bounded_replay],
        "lora_modules": runtime_context.get_lora().lora_target_modules,
    }


def _describe_code_choice() -> object:
    model = runtime_context.process_model_config()
    settings = runtime_context.get_model()
    execution = runtime_context.get_exec()
    kernel = execution.kernel
    mamba = execution.mamba
    auto_map = model.hf_config.to_dict().get("auto_map") if settings.trust_remote_code else None
    return {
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
        [os.getenv(name) for name in PROCESSOR_VARIABLES],
    ]


def _describe_draft(sources: Sources) -> object:
    speculative = runtime_context.get_spec()
    if not speculative.speculative_algorithm:
        return None
    settings = runtime_context.get_model()
    source = speculative.speculative_draft_model_path
    revision = speculative.speculative_draft_model_revision
    is_separate = source and source != _at_startup("model_path")
    return [
        speculative.speculative_algorithm,
        sources.files(source, revision) if is_separate else revision,
        sources.settings(speculative.uno_lora_path, "path"),
        sources.settings(settings.decrypted_draft_config_file, "path"),
        speculative.speculative_draft_load_format,
        speculative.speculative_draft_attention_backend,
        [speculative.speculative_draft_kv_cache_dtype, speculative.speculative_draft_model_quantization],
        [speculative.speculative_draft_window_size, speculative.speculative_draft_sink_size],
    ]


def describe_rank(config: HiCacheStorageConfig, pool: object) -> dict[str, object]:
    """Describe this rank's slice of a page. Tensor-parallel ranks with identical KV (MLA) share a slice."""
    # Even an MLA model divides its recurrent states and the heads of an MHA draft among the ranks.
    replicated = config.is_rank_replicated and not isinstance(pool, (MambaPoolHost, MHATokenToKVPoolHost))
    return {
        "tensor": None if replicated else [config.tp_rank, config.tp_size],
        "pipeline": [config.pp_rank, config.pp_size, get_pp_layer_partition(config.pp_size)],
        "context": [config.attn_cp_rank, config.attn_cp_size],
    }
