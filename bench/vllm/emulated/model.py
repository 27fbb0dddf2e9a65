"""The model that vLLM and its connectors see: a directory, an architecture and one weight."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path

import torch
from safetensors.torch import save_file
from vllm.config import VllmConfig
from vllm.model_executor.layers.linear import ReplicatedLinear
from vllm.model_executor.layers.mamba.mamba_utils import MambaStateDtypeCalculator, MambaStateShapeCalculator
from vllm.model_executor.models.interfaces import SupportsLoRA, SupportsPP

from bench.vllm.emulated.config import EngineConfig
from bench.vllm.emulated.layouts import VOCABULARY

MAX_TOKENS = 1 << 20
LAYER_SIZE = 8


class Model(torch.nn.Module, SupportsLoRA, SupportsPP):
    """All KV depends on `version`, and on the adapter of `layer`.

    vLLM recognises a text model by the last three methods, which never run.
    """

    def __init__(self, vllm_config: VllmConfig) -> None:
        super().__init__()
        self.version = torch.nn.Parameter(torch.zeros(1, dtype=torch.int32), requires_grad=False)
        self.config = vllm_config.model_config.hf_config
        self.layer = ReplicatedLinear(LAYER_SIZE, LAYER_SIZE, bias=False, disable_tp=True)
        self.layer.weight.data.zero_()

    def load_weights(self, weights: Iterable[tuple[str, torch.Tensor]]) -> None:
        self.version.data.copy_(dict(weights)["version"])

    def embed_input_ids(self, input_ids: torch.Tensor) -> torch.Tensor:
        raise NotImplementedError

    def forward(
        self, input_ids: torch.Tensor, positions: torch.Tensor, intermediate_tensors: object
    ) -> torch.Tensor:
        raise NotImplementedError

    def compute_logits(self, hidden_states: torch.Tensor) -> torch.Tensor:
        raise NotImplementedError


class HybridModel(Model):
    """Has the recurrent states of Qwen3-Next, to which vLLM fits the block size."""

    is_hybrid = True
    has_inner_state = True

    @classmethod
    def get_mamba_state_shape_from_config(cls, config: VllmConfig) -> tuple[tuple[int, ...], ...]:
        model = config.model_config.hf_config
        shapes = MambaStateShapeCalculator.gated_delta_net_state_shape(
            config.parallel_config.tensor_parallel_size,
            model.linear_num_key_heads,
            model.linear_num_value_heads,
            model.linear_key_head_dim,
            model.linear_value_head_dim,
            model.linear_conv_kernel_dim,
        )
        return tuple(shapes)

    @classmethod
    def get_mamba_state_dtype_from_config(cls, config: VllmConfig) -> tuple[torch.dtype, ...]:
        cache = config.cache_config
        dtypes = MambaStateDtypeCalculator.gated_delta_net_state_dtype(
            config.model_config.dtype, cache.mamba_cache_dtype, cache.mamba_ssm_cache_dtype
        )
        return tuple(dtypes)


def has_real_layers(config: VllmConfig) -> bool:
    """Return True if the architecture is one of vLLM's. `Model` then supplies only the weights."""
    return config.model_config.architecture not in (Model.__name__, HybridModel.__name__)


def write_model(directory: Path, config: EngineConfig) -> None:
    """Write the files by which vLLM configures the model, and a connector identifies it."""
    is_hybrid = "linear_num_key_heads" in config.layout.hf_config
    directory.mkdir(exist_ok=True)
    defaults = {
        "architectures": [HybridModel.__name__ if is_hybrid else Model.__name__],
        "vocab_size": VOCABULARY,
        "hidden_size": 256,
        "num_attention_heads": 8,
        "max_position_embeddings": MAX_TOKENS,
    }
    hf_config = config.layout.hf_config if config.layout.is_real else {**defaults, **config.layout.hf_config}
    (directory / "config.json").write_text(json.dumps(hf_config))
    # The flag `checks` is stored as a weight, so that it changes the model's fingerprint. An engine without
    # checks stores meaningless blocks, which an engine with checks must not find.
    weights = {
        "checks": torch.tensor(config.gpu.checks, dtype=torch.bfloat16),
        "version": torch.tensor([config.weights], dtype=torch.int32),
    }
    save_file(weights, directory / "model.safetensors")
