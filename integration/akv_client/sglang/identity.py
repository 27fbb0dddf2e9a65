"""Describes what determines a page's bytes, apart from the request, which SGLang's page hash covers."""

from __future__ import annotations

import logging
import time
from pathlib import Path
from typing import Any

import sglang
from huggingface_hub import try_to_load_from_cache
from sglang.srt import runtime_context
from sglang.srt.distributed.utils import get_pp_layer_partition
from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig
from sglang.srt.mem_cache.pool_host.mamba import MambaPoolHost
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost

from akv_client.connector.keys import describe_hf_config, identify_weights, weight_files

logger = logging.getLogger(__name__)


def _hub_commit(source: str, revision: str | None) -> str | None:
    if "://" not in source and not Path(source).exists():
        for name in ("config.json", "adapter_config.json"):
            if isinstance(cached := try_to_load_from_cache(source, name, revision=revision), str):
                return Path(cached).parent.name  # The Hub cache has one directory per commit.
    return None


def _identify(source: str, revision: str | None = None) -> object:
    return identify_weights(source, lambda: _hub_commit(source, revision), logger)


def _identify_all_weights(model: Any) -> list[object]:
    speculative = runtime_context.get_spec()
    draft = speculative.speculative_draft_model_path
    # Page hashes cover only the name and path of these adapters. Those loaded later get a random id.
    adapters = runtime_context.get_lora().lora_paths or ()
    return [
        _identify(runtime_context.get_model().model_path, model.revision),
        draft and _identify(draft, speculative.speculative_draft_model_revision),
        {adapter.lora_name: _identify(adapter.lora_path) for adapter in adapters},
    ]


def describe_model(model_id: str | None) -> dict[str, object]:
    """Describe the weights and the server settings that change the KV computed from a prompt.

    Raises:
        ValueError: The weights cannot be identified and `model_id` is None.
    """
    model, settings = runtime_context.process_model_config(), runtime_context.get_model()
    execution, speculative = runtime_context.get_exec(), runtime_context.get_spec()
    kernel, mamba, features = execution.kernel, execution.mamba, execution.features
    hf_config = model.hf_config.to_json_string(use_diff=False)
    return {
        "sglang": sglang.__version__,
        "weights": model_id or _identify_all_weights(model),
        "random_weights_seed": settings.load_format == "dummy" and runtime_context.get_device().random_seed,
        "hf_config": describe_hf_config(hf_config),
        "code": [settings.model_impl, kernel.attention_backend],
        "dtype": [model.dtype, settings.kv_cache_dtype, speculative.speculative_draft_kv_cache_dtype],
        "states": [mamba.linear_attn_backend, mamba.linear_attn_prefill_backend, mamba.mamba_backend],
        "indexer": [
            kernel.enable_fp4_indexer,
            kernel.enable_dsa_fp4_indexer,
            settings.indexer_kv_cache_dtype,
        ],
        "replay": [features.enable_encoder_swa_bounded_replay, features.enable_decoder_swa_bounded_replay],
        "quantization": [model.quantization, settings.quantization_param_path],
        # LongRoPE chooses its scaling factors by the configured context length.
        "rope_length": model.context_len if "long_factor" in hf_config else None,
        "multimodal": runtime_context.get_mm().mm_process_config,
        "speculative": speculative.speculative_algorithm,
    }


def describe_rank(config: HiCacheStorageConfig, pool: Any) -> dict[str, object]:
    """Describe this rank's slice of a page. Tensor-parallel ranks with identical KV (MLA) share one."""
    # Even an MLA model divides its recurrent states and the heads of an MHA draft among the ranks.
    replicated = config.is_rank_replicated and not isinstance(pool, (MambaPoolHost, MHATokenToKVPoolHost))
    return {
        "tensor": None if replicated else [config.tp_rank, config.tp_size],
        "pipeline": [config.pp_rank, config.pp_size, get_pp_layer_partition(config.pp_size)],
        "context": [config.attn_cp_rank, config.attn_cp_size],
    }


def _stat_checkpoint(path: str) -> tuple[str, list[int]]:
    """Return the path and its files' modification times, because trainers reuse checkpoint directories."""
    try:
        return path, [file.stat().st_mtime_ns for file in weight_files(Path(path))]
    except OSError:  # Being replaced: use a value that matches no other checkpoint.
        return path, [time.time_ns()]


class WeightUpdates:
    """Follows weight updates in the running server, about which SGLang does not notify its backend.

    Args:
        pool: The host pool. Its `clear` is wrapped to observe cache flushes.
    """

    def __init__(self, pool: Any) -> None:
        self._initial = self._checkpoint = _stat_checkpoint(runtime_context.get_model().model_path)
        self._at_last_flush: list[object] | None = self.describe()
        self._original_clear = pool.clear
        pool.clear = self._clear

    def needs_flush(self) -> bool:
        """Return True if SGLang may still hold pages that earlier weights computed."""
        if self._at_last_flush not in (None, self.describe()):
            self._at_last_flush = None
            logger.warning("akv: the weights have changed; no page is stored until the cache is flushed")
        return self._at_last_flush is None

    def _clear(self) -> None:
        self._original_clear()
        self._at_last_flush = self.describe()

    def describe(self) -> list[object]:
        # Only a new path proves a load. Files that change under the same path may not have been loaded yet.
        path, checkpoint = runtime_context.get_model().model_path, self._checkpoint
        if path != checkpoint[0]:
            checkpoint = self._checkpoint = _stat_checkpoint(path)
        version = runtime_context.get_serving().weight_version
        return [None if checkpoint == self._initial else checkpoint, version]
