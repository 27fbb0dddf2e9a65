"""Checkpoints with the shapes of production models. No kernel reads the weights, so they can be left out."""

from __future__ import annotations

import json
import struct
from pathlib import Path
from typing import Any

from bench.model_configs import CONFIGS
from tests.support.model_configs import BLOCK_FP8, INT4

_COMMON: dict[str, Any] = {
    "dtype": "bfloat16",
    "hidden_act": "silu",
    "rms_norm_eps": 1e-5,
    "tie_word_embeddings": False,
}
_LLAMA_70B = CONFIGS["Llama-3.3-70B"] | {
    "architectures": ["LlamaForCausalLM"],
    "vocab_size": 128256,
    "intermediate_size": 28672,
    "rope_theta": 500000.0,
}
MODELS: dict[str, dict[str, Any]] = {
    "llama-8b": _LLAMA_70B
    | {"hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32, "num_attention_heads": 32},
    "llama-70b": _LLAMA_70B,
    "deepseek-v3": CONFIGS["DeepSeek-V3"]
    | {
        "architectures": ["DeepseekV3ForCausalLM"],
        "num_hidden_layers": 8,  # Of 61. These include both dense layers and layers of experts.
        "vocab_size": 129280,
        "max_position_embeddings": 163840,
        "intermediate_size": 18432,
        "q_lora_rank": 1536,
        "first_k_dense_replace": 3,
        "moe_layer_freq": 1,
        "moe_intermediate_size": 2048,
        "n_routed_experts": 256,
        "n_shared_experts": 1,
        "num_experts_per_tok": 8,
        "n_group": 8,
        "topk_group": 4,
        "topk_method": "noaux_tc",
        "norm_topk_prob": True,
        "scoring_func": "sigmoid",
        "routed_scaling_factor": 2.5,
        "rope_theta": 10000,
        "quantization_config": BLOCK_FP8,
    },
    "gpt-oss-120b": CONFIGS["gpt-oss-120b"]
    | {
        "architectures": ["GptOssForCausalLM"],
        "vocab_size": 201088,
        "max_position_embeddings": 131072,
        "intermediate_size": 2880,
        "num_local_experts": 128,
        "num_experts_per_tok": 4,
        "swiglu_limit": 7.0,
        "attention_bias": True,
        "quantization_config": {"quant_method": "mxfp4"},
    },
    "qwen3-next-80b": CONFIGS["Qwen3-Next-80B"]
    | {
        "architectures": ["Qwen3NextForCausalLM"],
        "vocab_size": 151936,
        "max_position_embeddings": 262144,
        "intermediate_size": 5120,
        "moe_intermediate_size": 512,
        "shared_expert_intermediate_size": 512,
        "num_experts": 512,
        "num_experts_per_tok": 10,
    },
}
_SHORT = {"num_hidden_layers": 2, "first_k_dense_replace": 1, "max_position_embeddings": 16384}
MODELS["kimi-k2-int4"] = (
    MODELS["deepseek-v3"] | _SHORT | {"num_attention_heads": 64, "quantization_config": INT4}
)
MODELS["deepseek-v3.2"] = (
    MODELS["deepseek-v3"]
    | CONFIGS["DeepSeek-V3.2"]
    | _SHORT
    | {"architectures": ["DeepseekV32ForCausalLM"], "index_n_heads": 64}
)
MODELS["deepseek-dense"] = MODELS["deepseek-v3"] | {
    "first_k_dense_replace": 9,
    "max_position_embeddings": 4096,
}
# Like the EAGLE3 drafts of Kimi K2, this draft of an MLA model has ordinary attention.
MODELS["eagle3-for-deepseek"] = MODELS["llama-8b"] | {
    "architectures": ["LlamaForCausalLMEagle3"],
    "num_hidden_layers": 1,
    "hidden_size": 7168,
    "num_attention_heads": 56,
    "num_key_value_heads": 2,
    "head_dim": 128,
    "vocab_size": 129280,
    "draft_vocab_size": 129280,
}


def write_checkpoint(name: str, folder: Path) -> Path:
    """Write one of `MODELS` into a new subfolder, and return that subfolder.

    The checkpoint has a file of weights, so that vLLM's default loader runs and akv identifies the model by
    its files. That file holds only the weights of the last normalization layer.
    """
    config = _COMMON | MODELS[name]
    checkpoint = folder / name
    checkpoint.mkdir()
    (checkpoint / "config.json").write_text(json.dumps(config))
    weights = bytes(2 * config["hidden_size"])
    tensor = {"dtype": "BF16", "shape": [config["hidden_size"]], "data_offsets": [0, len(weights)]}
    header = json.dumps({"model.norm.weight": tensor}).encode()
    header += b" " * (-len(header) % 8)
    (checkpoint / "model.safetensors").write_bytes(struct.pack("<Q", len(header)) + header + weights)
    return checkpoint
