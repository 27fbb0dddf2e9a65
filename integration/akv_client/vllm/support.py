"""Checks that akv supports a vLLM configuration."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import vllm
from vllm.config import ModelConfig, ParallelConfig, VllmConfig, get_current_vllm_config
from vllm.platforms import current_platform
from vllm.v1.kv_cache_interface import KVCacheConfig

from akv_client.vllm import compat
from akv_client.vllm.messages import Siblings
from akv_client.vllm.transfer_config import refuse_cpu_tier

_MODULE_PATH = "kv_connector_module_path"
_NO_CONNECTOR = "run this model without a connector"
# This class has the layers of Qwen3-ASR, and differs only in how it divides audio into prompts.
_CHECKED_REALTIME_MODELS = {"Qwen3ASRRealtimeGeneration"}


class UnsupportedError(ValueError):
    """A configuration is refused, because akv could change the engine's output or make requests fail."""

    def __init__(self, feature: str, fix: str) -> None:
        super().__init__(f"akv does not support {feature}; {fix}")


class WrongNameError(UnsupportedError):
    """`--kv-transfer-config` specifies akv's connector by a name other than `OffloadingConnector`."""

    def __init__(self, name: str | None) -> None:
        flag = '"kv_connector": "OffloadingConnector", "kv_connector_module_path": "akv_client.vllm"'
        super().__init__(f'"kv_connector": "{name}", with which clients can replace prompts', f"set {flag}")


def check_supported(config: VllmConfig, kv_config: KVCacheConfig) -> None:
    """Refuse a configuration in which a restored block could be wrong.

    Raises:
        UnsupportedError: A feature is not supported. The message states the feature and the fix.
    """
    assert config.kv_transfer_config is not None
    if config.kv_transfer_config.kv_connector != "OffloadingConnector":
        raise WrongNameError(config.kv_transfer_config.kv_connector)
    if config.cache_config.kv_offloading_size is not None:
        raise UnsupportedError("--kv-offloading-size beside its own flag", "start vLLM with `akv run`")
    if getattr(config.attention_config, "hisparse_config", None) is not None:
        # vLLM would give akv only the indexer's cache, which is of no use without HiSparse's own host pool.
        raise UnsupportedError("HiSparse", "use vLLM's own OffloadingConnector with it")
    if current_platform.device_type not in ("cuda", "cpu"):  # PyTorch calls ROCm "cuda" too.
        raise UnsupportedError(f"the {current_platform.device_name} platform", "use NVIDIA or AMD GPUs")
    _check_model(config, kv_config)
    _refuse_limits(compat.exceeded_limits(config, kv_config))
    if compat.drops_states(config, kv_config):
        fix = "add --enable-prefix-caching, and before vLLM 0.35 also --mamba-cache-mode align"
        raise UnsupportedError("recurrent state without prefix caching", fix)
    if not config.cache_config.prefix_caching_hash_algo.startswith("sha256"):
        raise UnsupportedError("block hashes that can collide", "use --prefix-caching-hash-algo sha256")
    _check_parallelism(config.parallel_config)


def _check_parallelism(parallel: ParallelConfig) -> None:
    if parallel.prefill_context_parallel_size > 1 and parallel.decode_context_parallel_size > 1:
        fix = "remove --prefill-context-parallel-size or --decode-context-parallel-size"
        raise UnsupportedError("prefill and decode context parallelism together", fix)
    if parallel.distributed_executor_backend == "external_launcher":
        # With this executor, each rank runs its own scheduler, and the schedulers' lookups could disagree.
        raise UnsupportedError("the external_launcher executor", "use mp or ray")


def _refuse_limits(limits: Iterable[compat.Limit]) -> None:
    build = f"0.{compat.RELEASE}" if compat.RELEASE == compat.COMPLETE_RELEASE else vllm.__version__
    for feature, since, fix in limits:
        raise UnsupportedError(f"{feature} on vLLM {build}", f"use vLLM 0.{since} or newer, or {fix}")


def _check_model(config: VllmConfig, kv_config: KVCacheConfig) -> None:
    """Refuse a model whose requests cannot resume from the KV of another request with the same prefix."""
    model = config.model_config
    _check_decoding(model)
    is_prefix_lm = (
        "PrefixLM" in str(config.scheduler_config.scheduler_cls)
        or "HrmTextForCausalLM" in model.architectures
    )
    if is_prefix_lm or not getattr(model.hf_text_config, "is_causal", True):
        raise UnsupportedError("non-causal attention", _NO_CONNECTOR)
    if model.rswa_window:  # A token's KV depends on whether the token is in the prompt or in the reply.
        raise UnsupportedError("a sliding window that covers only the reply", _NO_CONNECTOR)
    if model.pooler_config and not model.is_prefix_caching_supported:
        raise UnsupportedError("pooling that needs every token's output", _NO_CONNECTOR)
    if model.is_encoder_decoder:
        raise UnsupportedError("encoder-decoder models", _NO_CONNECTOR)
    for cls in compat.unknown_caches(kv_config):
        raise UnsupportedError(f"a KV cache of the class {cls.__module__}.{cls.__name__}", _NO_CONNECTOR)


def _check_decoding(model: ModelConfig) -> None:
    """Refuse the ways of decoding for which no test has checked a restore.

    A diffusion model rewrites the KV of a block of tokens until the block is final. A realtime model may add
    audio to its generated tokens, and cache its audio encoder's KV too. The architecture's name identifies
    such a model, because importing its class could initialize CUDA in the scheduler's process.
    """
    names = {model.architecture, *model.architectures}
    if model.is_diffusion or any("Diffusion" in name for name in names):
        raise UnsupportedError("diffusion models", _NO_CONNECTOR)
    if any("Realtime" in name for name in names - _CHECKED_REALTIME_MODELS):
        raise UnsupportedError("this realtime model", _NO_CONNECTOR)


def find_siblings() -> Siblings:
    """Classify the engine's other connectors. Call only while a worker registers its KV cache.

    A child of a `MultiConnector` receives only its own configuration, so this function reads the engine's
    configuration from `get_current_vllm_config`.

    Raises:
        ValueError: A failed load would fail its request, or the release cannot combine the connectors.
    """
    config = get_current_vllm_config()
    settings = config.kv_transfer_config
    children = settings.kv_connector_extra_config.get("connectors", ()) if settings else ()
    if settings and children and settings.kv_load_failure_policy != "recompute":
        fix = 'set "kv_load_failure_policy": "recompute" on the MultiConnector itself'
        raise UnsupportedError("a MultiConnector that fails a request whose load fails", fix)
    others = [child for child in children if child.get(_MODULE_PATH) != __package__]
    if not compat.ALLOWS_CPU_TIER:
        refuse_cpu_tier(others, vllm.__version__)
    if not others:
        return Siblings.NONE
    return Siblings.CPU_TIER if all(map(_is_cpu_tier, others)) else Siblings.FOREIGN


def _is_cpu_tier(connector: Mapping[str, Any]) -> bool:
    options = connector.get("kv_connector_extra_config") or {}
    has_other_tiers = options.get("spec_name", "CPUOffloadingSpec") != "CPUOffloadingSpec"
    is_vllms = connector.get("kv_connector") in ("OffloadingConnector", "SimpleCPUOffloadConnector")
    return is_vllms and not connector.get(_MODULE_PATH) and not has_other_tiers
