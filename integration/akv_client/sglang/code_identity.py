"""Describes the code with which a rank computes KV, for the rank's fingerprint."""

from __future__ import annotations

from collections.abc import Iterator

import blake3
import torch
from sglang.srt import runtime_context
from sglang.srt.environ import envs
from sglang.srt.models.registry import ModelRegistry

from akv_client.identity.code import CodeHasher, find_plugins
from akv_client.identity.remote_code import REMOTE_PACKAGE

# SGLang publishes its compiled kernels as separate packages. An installation has only some of them.
_ENGINE_PACKAGES = (
    "sglang",
    "deep_ep",
    "deep_gemm",
    "flash_mla",
    "sgl_fa3",
    "sgl_kernel",
    "sgl_kernel_npu",
    "sgl_nvidia_mega",
)

_hasher = CodeHasher(blake3.blake3)  # SGLang depends on BLAKE3, which is three times as fast as SHA-256.


def describe_code() -> dict[str, object]:
    """Describe SGLang and the other packages that this rank's model runs. Call after the model has loaded.

    Returns:
        Parts of the rank's fingerprint, by name.

    Raises:
        OSError: A file cannot be read.
    """
    allowed = {name.strip() for name in (envs.SGLANG_PLUGINS.get() or "").split(",")} - {""}
    plugins = [*find_plugins("sglang.srt.plugins", allowed or None), *find_plugins("sglang.srt.platforms")]
    config = runtime_context.process_model_config().hf_config
    # A backend is not given the model, so find its remote code among the classes of this process.
    remote = {name for name in _layer_modules(torch.nn.Module) if name.startswith(REMOTE_PACKAGE)}
    # SGLang's own models also take activations and rotary embeddings from Transformers.
    used = {"transformers", type(config).__module__, *remote}
    return {
        "sglang": _hasher.packages(_ENGINE_PACKAGES),
        "packages": _hasher.extensions("sglang", plugins, _named_modules(), used),
    }


def _layer_modules(base: type) -> Iterator[str]:
    layers: list[type] = base.__subclasses__()
    for layer in layers:
        yield layer.__module__
        yield from _layer_modules(layer)


def _named_modules() -> list[str]:
    """Return the modules of the external packages, the registered models and the forward hooks."""
    external = [envs.SGLANG_EXTERNAL_MODEL_PACKAGE.get(), envs.SGLANG_EXTERNAL_MM_PROCESSOR_PACKAGE.get()]
    models = [getattr(model, "__module__", None) for model in ModelRegistry.models.values()]
    hooks = runtime_context.get_context().config_leaf("forward_hooks") or ()
    factories = [(hook.get("hook_factory") or "").partition(":")[0] for hook in hooks]
    return list(filter(None, [*external, *models, *factories]))
