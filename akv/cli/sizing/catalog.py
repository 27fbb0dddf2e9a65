"""The model types that `akv size` supports.

Unknown types are rejected, because the same configuration fields can describe a different cache layout.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from akv.cli.sizing import families
from akv.cli.sizing.fields import Fields, language_model
from akv.cli.sizing.model import Model, UnsupportedModelError

_Family = Callable[[Fields], Model]

_FAMILIES: dict[_Family, str] = {
    families.attention: """
        afmoe apertus arcee cohere cwm ernie4_5 ernie4_5_moe exaone4 exaone_moe flex_olmo gemma gemma2
        gemma3_text gemma3n_text glm glm4 glm4_moe glm4v_moe_text glm4v_text gpt_neox gpt_oss granite
        granite_swa granitemoe granitemoe_swa granitemoeshared hunyuan_v1_dense hunyuan_v1_moe hy_v3
        hyperclovax jais2 laguna llama mellum mimo minimax_m2 ministral ministral3 mistral mixtral
        muse_glimmer_text nemotron olmo olmo2 olmo3 olmoe opt phi phi3 phimoe qwen2 qwen2_5_vl
        qwen2_5_vl_text qwen2_moe qwen2_vl qwen2_vl_text qwen3 qwen3_moe qwen3_vl_moe_text qwen3_vl_text
        seed_oss smollm3 stablelm starcoder2 vaultgemma
    """,
    families.cohere2: "cohere2 cohere2_moe",
    families.deepseek_v4: "deepseek_ref deepseek_v4",
    families.delta_net: "olmo_hybrid qwen3_5_moe_text qwen3_5_text qwen3_next",
    families.falcon_h1: "falcon_h1",
    families.gemma4: "gemma4_text gemma4_unified_text",
    families.granite_hybrid: "granitemoehybrid",
    families.kimi_linear: "kimi_linear",
    families.latent: "deepseek_v2 deepseek_v3 deepseek_v32 glm4_moe_lite glm_moe_dsa kimi_k2 youtu",
    families.lfm2: "lfm2 lfm2_moe",
    families.llama4: "llama4_text",
    families.longcat: "longcat_flash",
    families.mimo_v2: "mimo_v2 mimo_v2_flash",
    families.minimax_m3: "minimax_m3 minimax_m3_vl minimax_m3_vl_text",
    families.nemotron_h: "nemotron_h",
    families.nemotron_nas: "nemotron-nas",
    families.step: "step3p5 step3p7",
}
MODEL_TYPES = {name: family for family, names in _FAMILIES.items() for name in names.split()}

# The defaults that transformers uses for omitted fields, as (field, value, model types).
_DEFAULTS: tuple[tuple[str, object, str], ...] = (
    ("head_dim", 64, "gpt_oss"),
    ("head_dim", 128, "afmoe cohere2_moe cwm ernie4_5 glm glm4 hy_v3 laguna llama4_text mellum minimax_m2"),
    ("head_dim", 128, "minimax_m3 minimax_m3_vl minimax_m3_vl_text ministral3 muse_glimmer_text nemotron_h"),
    ("head_dim", 128, "qwen3 qwen3_vl_text seed_oss step3p5 step3p7"),
    ("head_dim", 256, "gemma gemma2 gemma3_text gemma3n_text gemma4_text gemma4_unified_text vaultgemma"),
    ("head_dim", 256, "qwen3_5_moe_text qwen3_5_text qwen3_next"),
    ("num_key_value_heads", None, "cohere gpt_neox llama olmo opt phi phi3"),
    ("num_key_value_heads", 4, "gemma2 gemma3_text"),
    ("num_key_value_heads", 8, "mistral"),
    ("num_kv_shared_layers", 15, "gemma3n_text"),
    ("attention_chunk_size", 8192, "llama4_text"),
    ("index_topk", 2048, "deepseek_v32 glm_moe_dsa"),
    ("sliding_window", 128, "gpt_oss"),
    ("sliding_window", 512, "gemma3n_text gemma4_text"),
    ("sliding_window", 1024, "gemma4_unified_text"),
    ("sliding_window", 4096, "cohere2 exaone4 exaone_moe gemma2 gemma3_text ministral mistral olmo3"),
    ("sliding_window", 4096, "vaultgemma"),
    ("max_window_layers", 28, "qwen2 qwen3"),
    ("use_sliding_window", False, "mimo qwen2 qwen2_5_vl qwen2_5_vl_text qwen2_moe qwen2_vl qwen2_vl_text"),
    ("use_sliding_window", False, "qwen3 qwen3_moe smollm3"),
    ("sliding_window_pattern", 2, "gemma2 gpt_oss vaultgemma"),
    ("sliding_window_pattern", 4, "cohere2 exaone4 exaone_moe olmo3"),
    ("sliding_window_pattern", 5, "gemma3n_text"),
    ("sliding_window_pattern", 6, "gemma3_text gemma4_text gemma4_unified_text"),
    # These types have special rules for their layer order. The empty default makes `layer_types` mandatory.
    ("layer_types", [], "afmoe cohere2_moe cwm granite_swa granitemoe_swa laguna mellum"),
    ("layer_types", [], "muse_glimmer_text step3p5 step3p7"),
)

# Fields that change the cache layout, each with a description and the families that support the field.
_FEATURES: dict[str, tuple[str, tuple[_Family, ...]]] = {
    "is_encoder_decoder": ("an encoder and a decoder", ()),
    "cross_attention_layers": ("cross-attention", ()),
    "dual_chunk_attention_config": ("dual-chunk attention", ()),
    "use_cla": ("layers that share their KV cache", ()),
    "num_kv_shared_layers": ("layers that share their KV cache", (families.attention, families.gemma4)),
    "rswa_window": ("a sliding window over its replies", ()),
    "dsa_config": ("sparse attention", ()),
    "index_topk": ("sparse attention", (families.latent, families.deepseek_v4)),
    "sparse_attention_config": ("sparse attention", (families.minimax_m3,)),
    "compress_ratios": ("compressed attention", (families.deepseek_v4,)),
    "attention_chunk_size": ("chunked attention", (families.llama4, families.mimo_v2)),
    "per_layer_config": ("layers with settings of their own", (families.gemma4, families.step)),
}


def parse_model(config: dict[str, Any]) -> Model:
    """Parse the content of a `config.json`. For a multimodal model, only the language model is used.

    Raises:
        UnsupportedModelError: The model's type or one of its features is unknown, or a field is invalid.
    """
    text = language_model(config)
    name = str(text.get("model_type") or config.get("model_type"))
    if not is_causal(config):
        raise UnsupportedModelError(name, "it has non-causal attention, which akv refuses too")
    family = MODEL_TYPES.get(name)
    if family is None:
        raise UnsupportedModelError(f"the model type {name}", "akv does not know its layers")
    for field, (feature, supported) in _FEATURES.items():
        if (config.get(field) or text.get(field)) and family not in supported:
            raise UnsupportedModelError(name, f"it has {feature} ({field})")
    defaults = {field: value for field, value, names in _DEFAULTS if name in names.split()}
    if text.get("layer_types") is None:
        text = text | {"layer_types": defaults.get("layer_types")}
    return family(Fields(name, defaults | text))


def is_causal(config: dict[str, Any]) -> bool:
    """Return False if the KV of a text token depends on later tokens."""
    text = language_model(config)
    return bool(text.get("is_causal", True)) and text.get("use_bidirectional_attention") not in (True, "all")
