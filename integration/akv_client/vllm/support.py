"""Checks that akv supports a vLLM configuration."""

from __future__ import annotations

from vllm.config import VllmConfig
from vllm.platforms import current_platform
from vllm.v1.core.kv_cache_utils import is_mamba_group, is_mamba_prefix_caching_group
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.kv_offload.cpu.platforms.factory import get_device_runtime

# They use GPUModelRunner, whose execute_model starts with handle_preemptions.
_WORKERS_THAT_FLUSH_FIRST = ("vllm.v1.worker.gpu_worker.Worker", "vllm.v1.worker.xpu_worker.XPUWorker")


class UnsupportedError(ValueError):
    """akv cannot ensure that the engine's output stays the same, or that its requests do not fail."""

    def __init__(self, feature: str, fix: str) -> None:
        super().__init__(f"akv does not support {feature}; {fix}")


class WrongNameError(UnsupportedError):
    """The flag gives the connector another name than that of vLLM's own offloading."""

    def __init__(self, name: str | None) -> None:
        flag = '"kv_connector": "OffloadingConnector", "kv_connector_module_path": "akv_client.vllm"'
        super().__init__(f'"kv_connector": "{name}", with which clients can replace prompts', f"set {flag}")


def check_supported(config: VllmConfig, kv_config: KVCacheConfig) -> None:
    """Refuse a configuration in which a restored block could be wrong.

    Raises:
        UnsupportedError: The message names the feature and the fix.
    """
    model = config.model_config
    no_connector = "run this model without a connector"
    assert config.kv_transfer_config is not None
    if config.kv_transfer_config.kv_connector != "OffloadingConnector":
        raise WrongNameError(config.kv_transfer_config.kv_connector)
    if config.cache_config.kv_offloading_size is not None:
        raise UnsupportedError("--kv-offloading-size", 'set the option "cpu_bytes_to_use" instead')
    if config.attention_config.hisparse_config is not None:
        # vLLM would give akv only the indexer's cache, which is of no use without HiSparse's own host pool.
        raise UnsupportedError("HiSparse", "use vLLM's own OffloadingConnector with it")
    if not get_device_runtime().capabilities.cpu_offload:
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


def runner_flushes_first(config: VllmConfig) -> bool:
    """Return True if the model runner is known to wait for a block's stores before it writes to the block."""
    return config.parallel_config.worker_cls in _WORKERS_THAT_FLUSH_FIRST
