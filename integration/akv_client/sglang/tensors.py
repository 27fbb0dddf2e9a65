"""Identifies the weights and adapters that one SGLang rank has in memory."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from typing import Any

import torch
from sglang.srt import runtime_context
from sglang.srt.layers.linear import LinearBase
from sglang.srt.layers.moe.fused_moe_triton.layer import FusedMoE

from akv_client.identity.attributes import checksum_attributes
from akv_client.identity.checksum import checksum_tensors, own_weights
from akv_client.identity.keys import fingerprint
from akv_client.identity.sources import Sources

# With these settings, some experts or embedding tables are on a disk or in another process.
_EXTERNAL_WEIGHTS = ("enable_hi_engram", "enable_paged_experts", "engram_config", "kt_weight_path")


def _has_hidden_weights(module: torch.nn.Module) -> bool:
    """Return True if a kernel or an offloader has moved a layer's weights out of its parameters."""
    if any(parameter.is_meta for parameter in module.parameters(recurse=False)):
        return True
    if not isinstance(module, (LinearBase, FusedMoE)):
        return False
    weights = [tensor for name, tensor in module.named_parameters() if not re.search("bias|scale", name)]
    return not any(tensor.ndim > 1 and tensor.numel() for tensor in weights)


def checksum_models(models: Sequence[torch.nn.Module]) -> bytes:
    """Checksum the weights of models, and block until the device has read them.

    Raises:
        RuntimeError: Some weights are outside the parameters and buffers, or a tensor cannot be read.
    """
    for setting in _EXTERNAL_WEIGHTS:
        if runtime_context.get_context().config_leaf(setting):
            raise RuntimeError(f"with --{setting.replace('_', '-')}, some weights may not be on the device")
    modules = dict(torch.nn.ModuleList(models).named_modules())
    for name, module in modules.items():
        if _has_hidden_weights(module):
            raise RuntimeError(f"the weights of {name} are not in its parameters")
    weights = (tensor for module in modules.values() for tensor in own_weights(module))
    return checksum_tensors(weights) + checksum_attributes(modules.values())


def freeze_adapter(manager: Any, lora_id: str) -> bytes:
    """Give a LoRA adapter its own copy of its tensors, and hash them with its configuration.

    SGLang's tensors are mappings of the adapter's file or the trainer's memory, and SGLang rereads them
    whenever it moves the adapter to the device. Without a copy, the weights could change after being hashed.

    Args:
        manager: SGLang's `LoRAManager`.
        lora_id: A loaded adapter.

    Raises:
        RuntimeError: SGLang has already copied the adapter, and that copy may differ from the tensors.
    """
    adapter = manager.loras[lora_id]
    has_pinned_copy = adapter.pinned_embedding_layers or any(layer.pinned_weights for layer in adapter.layers)
    if has_pinned_copy or lora_id in manager.memory_pool.uid_to_buffer_id:
        raise RuntimeError("it was in use before akv was attached; load it again")
    groups = [adapter.embedding_layers, adapter.added_tokens_embeddings]
    groups += [layer.weights for layer in adapter.layers]
    hashes = {}
    for group in groups:
        for name, tensor in group.items():
            group[name] = tensor.detach().clone(memory_format=torch.contiguous_format)
            content = hashlib.sha256(group[name].flatten().view(torch.uint8).numpy()).digest()
            hashes[name] = [tensor.dtype, tensor.shape, content]
    config = dict(adapter.config.hf_config)
    if isinstance(config["target_modules"], (list, set)):  # PEFT writes the modules in a random order.
        config["target_modules"] = sorted(config["target_modules"])
    return fingerprint([hashes, Sources().settings(config), adapter.config.added_tokens_config])
