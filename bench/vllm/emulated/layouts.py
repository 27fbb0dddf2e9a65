"""The KV layouts of the model families, with few and narrow layers so that tests move few bytes."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass, replace

VOCABULARY = 512
MAX_DEPTH = 128
"""A number of decoder layers that exceeds the 126 of Llama 3.1 405B."""


class Depth(enum.Enum):
    """The decoder layers that an engine has of a model that vLLM's own class builds."""

    SHALLOW = enum.auto()  # The first layers, until each kind of cache has occurred twice.
    CONFIGURED = enum.auto()  # The layers of the configuration.
    DEEP = enum.auto()  # The layers of the configuration, repeated until there are `MAX_DEPTH`.


@dataclass(frozen=True)
class Layout:
    """The shape of a model's KV cache.

    Attributes:
        hf_config: The keys of the model's `config.json` that shape the cache.
        block_size: Tokens per block. vLLM raises it if a recurrent state is larger than a block.
        depth: The layers that an engine has, if the layout `is_real`.
    """

    hf_config: Mapping[str, object]
    block_size: int = 32
    depth: Depth = Depth.CONFIGURED

    @property
    def is_real(self) -> bool:
        """True if vLLM's class of an architecture creates the layers, and vLLM chooses the block size.

        Such a layout needs `Emulator(real_models=True)`.
        """
        return "architectures" in self.hf_config

    def with_config(self, **changes: object) -> Layout:
        return replace(self, hf_config={**self.hf_config, **changes})


DENSE = Layout({"model_type": "llama", "num_hidden_layers": 2, "num_key_value_heads": 4, "head_dim": 8})
WINDOW = DENSE.with_config(
    model_type="gemma3_text",
    num_hidden_layers=3,
    layer_types=["sliding_attention", "sliding_attention", "full_attention"],
    sliding_window=128,
)
RECURRENT = DENSE.with_config(
    model_type="qwen3_next",
    num_hidden_layers=4,
    layer_types=["linear_attention", "linear_attention", "linear_attention", "full_attention"],
    linear_num_key_heads=2,
    linear_num_value_heads=4,
    linear_key_head_dim=16,
    linear_value_head_dim=16,
    linear_conv_kernel_dim=4,
)
MLA = Layout({"model_type": "deepseek_v3", "num_hidden_layers": 2, "kv_lora_rank": 32, "qk_rope_head_dim": 8})
# Like an EAGLE3 draft, the last layer has ordinary attention, but is in the KV cache group of the MLA layers.
MLA_WITH_DRAFT = MLA.with_config(num_hidden_layers=3, num_key_value_heads=8, draft_layer=2)
MLA_WITH_STATES = RECURRENT.with_config(**{**MLA.hf_config, "num_hidden_layers": 4}, linear_num_key_heads=4)
DEEPSEEK_V32 = Layout(
    {**MLA.hf_config, "model_type": "deepseek_v32", "index_head_dim": 16, "index_topk": 2048}, block_size=64
)
DEEPSEEK_V4 = Layout(
    {
        "model_type": "deepseek_v4",
        "num_hidden_layers": 3,
        "compress_ratios": [0, 4, 128],
        "num_key_value_heads": 1,
        "head_dim": 16,
        "qk_rope_head_dim": 8,
        "index_head_dim": 8,
        "sliding_window": 128,
    },
    block_size=256,
)

LAYOUTS = {
    "dense": DENSE,
    "mla": MLA,
    "window": WINDOW,
    "recurrent": RECURRENT,
    "deepseek_v32": DEEPSEEK_V32,
    "deepseek_v4": DEEPSEEK_V4,
}
