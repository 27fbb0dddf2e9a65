"""What differs between vLLM's releases in its settings, weights and media."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
import vllm
from vllm.config import LoadConfig, ModelConfig
from vllm.lora.request import LoRARequest
from vllm.model_executor.model_loader import _LOAD_FORMAT_TO_MODEL_LOADER

RELEASE: int = vllm.__version_tuple__[1]


def settings(config: object, *names: str) -> list[Any]:
    """Read settings that only some releases have. A missing one is None."""
    return [getattr(config, name, None) for name in names]


def config_revision(model: ModelConfig) -> str | None:
    """Return the revision of the repository that has the model's configuration."""
    revision: str | None = getattr(model, "_hf_config_revision", None) or model.revision
    return revision


def compile_factors(config: Any) -> object:
    """Describe an `additional_config` that is not a dictionary."""
    return config.compile_factors() if RELEASE >= 34 else config.compute_hash()


def loader_class(config: LoadConfig) -> type | None:
    """Return the class that loads a model, without creating an instance."""
    loader: type | None = _LOAD_FORMAT_TO_MODEL_LOADER.get(config.load_format)
    return loader


def adapter_in_request(request: LoRARequest) -> tuple[object, Mapping[str, torch.Tensor]] | None:
    """Return the PEFT configuration and the tensors of an adapter without files, which 0.35 introduced."""
    if type(request).__name__ != "_TensorLoRARequest":
        return None
    config, tensors = settings(request, "_peft_config", "_lora_tensors")
    return config, tensors or {}
