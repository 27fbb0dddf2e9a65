"""Real architectures at several sizes, whose checkpoints have random weights."""

from __future__ import annotations

import json
import shlex
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.results import require

# Every model has at least this many tokens.
VOCABULARY = 40_000
_SCRIPT_TIMEOUT = 600
_GIB = 1 << 30


def run_python(*arguments: object) -> str:
    """Run the Python of vLLM's environment, and return its output."""
    command = ["python3", "-P", *map(str, arguments)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=_SCRIPT_TIMEOUT, check=False)
    require(ended.returncode == 0, f"{shlex.join(command)} failed:\n{ended.stderr}")
    return ended.stdout


@dataclass(frozen=True)
class Model:
    """A model in bfloat16.

    Attributes:
        config: The fields of `config.json` that differ from the defaults of Transformers.
        weight_bytes: An upper bound of the checkpoint's size.
    """

    name: str
    config: dict[str, Any]
    weight_bytes: int = _GIB

    @property
    def token_bytes(self) -> int:
        """The KV of one token, if all layers have ordinary attention."""
        config = self.config
        values = 2 * config["num_hidden_layers"] * config["num_key_value_heads"] * config["head_dim"]
        return 2 * int(values)

    def write(self, parent: Path) -> Path:
        """Write the checkpoint into a new folder, and return that folder."""
        folder = parent / self.name
        run_python(Path(__file__).with_name("checkpoint.py"), json.dumps(self.config), folder)
        return folder


_COMMON = {"vocab_size": VOCABULARY, "max_position_embeddings": 131_072}
# Larger weights than usual make the attention selective, so that each token's KV affects the output.
_SMALL = _COMMON | {
    "hidden_size": 1024,
    "intermediate_size": 2048,
    "num_hidden_layers": 8,
    "num_attention_heads": 8,
    "initializer_range": 0.05,
}

LLAMA_8B = Model(
    "llama-8b",
    _COMMON
    | {
        "model_type": "llama",
        "vocab_size": 128_256,
        "hidden_size": 4096,
        "intermediate_size": 14_336,
        "num_hidden_layers": 32,
        "num_attention_heads": 32,
        "num_key_value_heads": 8,
        "head_dim": 128,
    },
    weight_bytes=15 * _GIB,
)
LLAMA = Model("llama", _SMALL | {"model_type": "llama", "num_key_value_heads": 4, "head_dim": 128})
GEMMA3 = Model(
    "gemma3",
    _SMALL
    | {
        "model_type": "gemma3_text",
        "num_hidden_layers": 6,  # Five layers have a window, and one attends to every token.
        "num_key_value_heads": 2,
        "head_dim": 128,
        "query_pre_attn_scalar": 128,
        "sliding_window": 512,
    },
)
QWEN3_NEXT = Model(
    "qwen3-next",
    _SMALL
    | {
        "model_type": "qwen3_next",
        "num_key_value_heads": 2,
        "head_dim": 256,
        "linear_num_key_heads": 8,
        "linear_num_value_heads": 16,
        "num_experts": 8,
        # Each token uses all experts. A choice among random ones would amplify rounding into noise.
        "num_experts_per_tok": 8,
        "moe_intermediate_size": 256,
        "shared_expert_intermediate_size": 256,
    },
)
DEEPSEEK_V3 = Model(
    "deepseek-v3",
    _SMALL
    | {
        "model_type": "deepseek_v3",
        "num_attention_heads": 16,
        "num_key_value_heads": 16,
        "q_lora_rank": 512,
        "first_k_dense_replace": 8,  # No layer has experts.
    },
)
