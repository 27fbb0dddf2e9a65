"""Derives a model's layers from its `config.json`, and refuses models whose cache has another form."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from enum import StrEnum
from typing import Any


class Layer(StrEnum):
    FULL = "full-attention"
    WINDOW = "sliding-window"
    STATE = "recurrent"


_PLAIN_TYPES = (
    *("llama", "mixtral", "ministral", "ministral3", "phi3", "olmo2", "minimax_m2", "seed_oss"),
    *("granite", "granitemoe", "granitemoehybrid", "glm4", "glm4_moe", "glm4_moe_lite"),
    *("deepseek_v2", "deepseek_v3", "kimi_k2", "qwen3_vl_text", "qwen3_vl_moe_text"),
)
_QWEN_TYPES = ("qwen2", "qwen2_moe", "qwen2_5_vl", "qwen2_5_vl_text", "qwen3", "qwen3_moe")
_GEMMA = {"num_attention_heads": 8, "num_key_value_heads": 4, "head_dim": 256, "sliding_window": 4096}
# The known values of `model_type`, with the defaults that their published files rely on.
MODEL_TYPES: dict[str, dict[str, Any]] = {
    **{name: {} for name in _PLAIN_TYPES},
    **{name: {"use_sliding_window": False} for name in _QWEN_TYPES},
    **{name: {"full_attention_interval": 4} for name in ("qwen3_next", "qwen3_5_text", "qwen3_5_moe_text")},
    "mistral": {"sliding_window": 4096},
    "gemma2": _GEMMA | {"sliding_window_pattern": 2},
    "gemma3_text": _GEMMA | {"sliding_window_pattern": 6},
    "gpt_oss": {"sliding_window_pattern": 2},
    "nemotron_h": {"mamba_ssm_cache_dtype": "float32", "head_dim": 128},
}
_REFUSED_FIELDS = {
    "is_encoder_decoder": "an encoder and a decoder",
    "index_topk": "sparse attention",
    "sparse_attention_config": "sparse attention",
    "dual_chunk_attention_config": "dual-chunk attention",
    "attention_chunk_size": "chunked attention",
    "num_kv_shared_layers": "layers that share their KV cache",
    "cross_attention_layers": "cross-attention",
    "use_bidirectional_attention": "non-causal attention",
}
# The names in `layer_types`, and the letters of Nemotron-H's pattern. None is a layer without a cache.
_LAYER_TYPES = {
    **dict.fromkeys(("full_attention", "attention", "*"), Layer.FULL),
    "sliding_attention": Layer.WINDOW,
    **dict.fromkeys(("linear_attention", "mamba", "M"), Layer.STATE),
    **dict.fromkeys(("mlp", "moe", "-", "E")),
}
# The fields with the dimensions of `State`, in its order.
_STATE_FIELDS = {
    "nemotron_h": ("mamba_num_heads", "mamba_head_dim", "n_groups", "ssm_state_size", "conv_kernel"),
    "granitemoehybrid": ("mamba_n_heads", "mamba_d_head", "mamba_n_groups", "mamba_d_state", "mamba_d_conv"),
}
_DELTA_NET_FIELDS = (
    "linear_num_value_heads",
    "linear_value_head_dim",
    "linear_num_key_heads",
    "linear_key_head_dim",
    "linear_conv_kernel_dim",
)
_MAX_DIMENSION = 1 << 24


class UnsupportedModelError(ValueError):
    """The size of the model's cache is not known."""


@dataclass(frozen=True)
class State:
    """The shape of a Mamba-2 or Gated DeltaNet layer's state. Key heads are Mamba's groups."""

    value_heads: int
    value_dim: int
    key_heads: int
    key_dim: int
    conv_kernel: int
    is_float32: bool


@dataclass(frozen=True)
class Model:
    """The properties of a model that determine its cache.

    Attributes:
        layers: The number of layers of each kind that the model has.
        kv_heads: KV heads per attention layer. MLA has one.
        head_elements: Elements per token and head: a key and a value, or MLA's latent vector.
        window: The tokens of a sliding window, or 0.
        context: The longest prompt in tokens, or 0 if unknown.
    """

    model_type: str
    layers: Counter[Layer]
    kv_heads: int
    head_elements: int
    is_mla: bool
    window: int
    state: State | None
    context: int


def parse_model(config: dict[str, Any]) -> Model:
    """Interpret the content of a `config.json`. Of a multimodal model, only the language model counts.

    Raises:
        UnsupportedModelError: The model's type or one of its features is unknown, or a field is invalid.
    """
    text = config["text_config"] if isinstance(config.get("text_config"), dict) else config
    name = str(text.get("model_type"))
    for field, feature in _REFUSED_FIELDS.items():
        if config.get(field) or text.get(field):
            raise UnsupportedModelError(f"cannot size {name}: it has {feature} ({field})")
    if name not in MODEL_TYPES:
        known = ", ".join(sorted(MODEL_TYPES))
        raise UnsupportedModelError(f"cannot size the model type {name}; the known types are {known}")
    fields = _Fields(name, MODEL_TYPES[name] | text)

    context = fields.number("max_position_embeddings", 0)
    window = fields.number("sliding_window", 0) if fields.values.get("use_sliding_window", True) else 0
    layers = _count_layers(fields, has_window=0 < window < (context or _MAX_DIMENSION))
    if is_mla := bool(fields.number("kv_lora_rank", 0)):
        kv_heads, head_elements = 1, fields.number("kv_lora_rank") + fields.number("qk_rope_head_dim")
    else:
        heads = fields.number("num_attention_heads")
        kv_heads = fields.number("num_key_value_heads", heads)
        head_elements = 2 * (fields.number("head_dim", 0) or max(1, fields.number("hidden_size") // heads))
    window = fields.number("sliding_window") if Layer.WINDOW in layers else 0
    state = _parse_state(fields) if Layer.STATE in layers else None
    return Model(name, layers, kv_heads, head_elements, is_mla, window, state, context)


@dataclass(frozen=True)
class _Fields:
    model_type: str
    values: dict[str, Any]

    def number(self, name: str, default: int | None = None) -> int:
        value = self.values.get(name)
        if not value and default is not None:
            return default
        if type(value) is not int or not 0 < value <= _MAX_DIMENSION:
            raise self.error(f"config.json needs a positive integer as {name}, not {value!r}")
        return value

    def error(self, cause: str) -> UnsupportedModelError:
        return UnsupportedModelError(f"cannot size {self.model_type}: {cause}")


def _count_layers(fields: _Fields, *, has_window: bool) -> Counter[Layer]:
    listed = map(fields.values.get, ("layer_types", "layers_block_type", "hybrid_override_pattern"))
    if names := next((list(map(str, value)) for value in listed if isinstance(value, list | str)), None):
        if unknown := sorted(set(names) - _LAYER_TYPES.keys()):
            raise fields.error(f"it has layers of type {', '.join(unknown)}")
        layers = Counter(filter(None, map(_LAYER_TYPES.get, names)))
    elif fields.model_type in _STATE_FIELDS:
        raise fields.error("config.json does not list the types of its layers")
    else:
        total, other = fields.number("num_hidden_layers"), Layer.WINDOW
        if period := fields.number("full_attention_interval", 0):
            full, other = total // period, Layer.STATE
        elif not has_window:
            full = total
        elif period := fields.number("sliding_window_pattern", 0):
            full = total // period
        else:
            full = min(total, fields.number("max_window_layers", 0))
        layers = +Counter({Layer.FULL: full, other: total - full})
    if Layer.STATE in layers and Layer.WINDOW in layers:
        raise fields.error("it has both sliding-window and recurrent layers")
    if layers.keys() <= {Layer.STATE}:
        raise fields.error("it has no attention layers")
    return layers


def _parse_state(fields: _Fields) -> State:
    names = _STATE_FIELDS.get(fields.model_type, _DELTA_NET_FIELDS)
    value_heads, value_dim, key_heads, key_dim, conv_kernel = map(fields.number, names)
    dtype = fields.values.get("mamba_ssm_cache_dtype") or fields.values.get("mamba_ssm_dtype")
    return State(value_heads, value_dim, key_heads, key_dim, conv_kernel, is_float32=dtype == "float32")
