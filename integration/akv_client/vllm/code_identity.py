"""Describes the code with which a worker computes KV, for the engine's fingerprint."""

from __future__ import annotations

import blake3
from vllm import envs
from vllm.config import ModelConfig, VllmConfig
from vllm.model_executor.model_loader.reload.layerwise import LAYERWISE_INFO

from akv_client.identity.code import CodeHasher, find_plugins
from akv_client.identity.keys import fingerprint
from akv_client.identity.remote_code import list_remote_files

# vLLM's other plugins compute no KV: they sample, log, or prepare inputs whose content is in a block's key.
_PLUGIN_GROUPS = ("vllm.general_plugins", "vllm.platform_plugins")

_hasher = CodeHasher(blake3.blake3)  # vLLM depends on BLAKE3, which is three times as fast as SHA-256.


def describe_code(config: VllmConfig) -> dict[str, bytes]:
    """Hash vLLM and the other packages that this worker's model runs. Call after the model has loaded.

    Returns:
        32 bytes for each part of the fingerprint, by name.

    Raises:
        OSError: A file cannot be read.
    """
    plugins = [plugin for group in _PLUGIN_GROUPS for plugin in find_plugins(group, envs.VLLM_PLUGINS)]
    used = {type(layer).__module__ for layer in LAYERWISE_INFO}
    draft = config.speculative_config.draft_model_config if config.speculative_config else None
    for model in filter(None, (config.model_config, draft)):
        if model.using_transformers_backend() or model.is_multimodal_model:
            used.add("transformers")
    packages = _hasher.extensions("vllm", plugins, [config.parallel_config.worker_cls], used)
    return {"vllm": fingerprint(_hasher.packages(["vllm"])), "packages": fingerprint(packages)}


def describe_config_class(model: ModelConfig) -> object:
    """Describe the remote code of a model's configuration, whose files another node's worker may lack."""
    return _hasher.files(list_remote_files([type(model.hf_config).__module__]))
