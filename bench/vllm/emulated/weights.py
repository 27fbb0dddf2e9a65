"""One rank's weights, which vLLM's own loaders read from files. Each set of weights is a small number."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path

import torch
from safetensors.torch import save_file
from vllm.config import VllmConfig
from vllm.lora.request import LoRARequest
from vllm.lora.worker_manager import LRUCacheWorkerLoRAManager
from vllm.model_executor.model_loader import base_loader, get_model_loader
from vllm.model_executor.model_loader.reload.layerwise import record_metadata_for_reloading

from bench.vllm.emulated.model import LAYER_SIZE, Model

_MAX_VERSIONS = 256  # bfloat16 represents all integers up to 256 exactly.


def write_adapter(directory: Path, version: int) -> None:
    """Write a LoRA adapter of rank 1, replacing any adapter in `directory`."""
    directory.mkdir(exist_ok=True)
    config = {"r": 1, "lora_alpha": 1, "target_modules": ["layer"]}
    (directory / "adapter_config.json").write_text(json.dumps(config))
    tensors = {
        "base_model.model.layer.lora_A.weight": torch.full((1, LAYER_SIZE), float(version)),
        "base_model.model.layer.lora_B.weight": torch.ones(LAYER_SIZE, 1),
    }
    save_file(tensors, directory / "adapter_model.safetensors")


class Weights:
    """Loads the model.

    Attributes:
        adapters: vLLM's manager of LoRA adapters, if they are enabled.
    """

    def __init__(self, config: VllmConfig) -> None:
        self.model = Model(config)
        record_metadata_for_reloading(self.model)
        loader = get_model_loader(config.load_config)
        loader.load_weights(self.model, config.model_config)
        base_loader.process_weights_after_loading(self.model, config.model_config, torch.device("cpu"))
        self.adapters: LRUCacheWorkerLoRAManager | None = None
        if config.lora_config:
            self.adapters = LRUCacheWorkerLoRAManager(config, torch.device("cpu"), embedding_modules={})
            self.adapters.create_lora_manager(self.model, config)

    def activate(self, adapters: Iterable[LoRARequest | None]) -> None:
        """Load the adapters of a step, which can evict other adapters."""
        if self.adapters:
            self.adapters.set_active_adapters(set(adapters), None)

    def version(self, adapter: LoRARequest | None) -> int:
        """Return a number that identifies the combination of the model's weights and an active adapter."""
        version = int(self.model.version)
        if adapter is None:
            return version
        assert self.adapters
        loaded = self.adapters._adapter_manager.list_adapters()[adapter.lora_int_id]
        return version + _MAX_VERSIONS * (1 + int(loaded.loras["layer"].lora_a[0, 0]))
