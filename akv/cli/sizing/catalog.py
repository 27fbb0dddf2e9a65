"""The model types that `akv size` supports.

Unknown types are rejected, because the same configuration fields can describe a different cache layout.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from akv.cli.sizing.families import attention, latent, recurrent
from akv.cli.sizing.fields import Fields, language_model
from akv.cli.sizing.model import Model, UnsupportedModelError

_Family = Callable[[Fields], Model]

# A name is a model type, or an architecture if that is capitalized. An architecture takes precedence. It is
# listed if its model type belongs to another family too, or if only a checkpoint's own code defines the type.
_FAMILIES: dict[_Family, str] = {
    attention.attention: """
        afmoe apertus arcee aria_text bailing_moe beam cohere cohere_compass_text cosmos3_edge_text cwm
        deepseek dots_ocr emu3_text_model ernie4_5 ernie4_5_moe ernie4_5_moe_vl ernie4_5_vl_moe_text exaone4
        exaone_moe flex_olmo gemma gemma2 gemma3_text gemma3n_text glm glm4 glm4_moe glm4v_moe_text glm4v_text
        glm_ocr_text gpt_neox gpt_oss granite granite_swa granitemoe granitemoe_swa granitemoeshared
        hunyuan_v1_dense hunyuan_v1_moe hunyuan_vl_text hy_v3 hyperclovax internlm2 jais2 laguna llama mellum
        mimo minicpm minicpm5_moe minicpmo minicpmv minimax_m2 ministral ministral3 mistral mixtral
        modernbert-decoder molmo molmo3_text moondream3_text muse_glimmer_text muse_spark_text nemotron olmo
        olmo2 olmo3 olmoe opt orion phi phi3 phi4mm phimoe qwen2 qwen2_5_omni_text qwen2_5_vl qwen2_5_vl_text
        qwen2_moe qwen2_vl qwen2_vl_text qwen3 qwen3_moe qwen3_omni_moe_text qwen3_vl_moe_text qwen3_vl_text
        ricursive seed_oss smollm3 solar stablelm starcoder2 vaultgemma
        FireRedASR2ForConditionalGeneration FunASRForConditionalGeneration K2HorizonForCausalLM
        Molmo2ForConditionalGeneration MoonshotKimiaForCausalLM MossAudioModel PanguEmbeddedForCausalLM
        Phi3VForCausalLM Phi4ForCausalLMV
    """,
    attention.chatglm: "chatglm",
    attention.cohere2: "cohere2 cohere2_moe",
    attention.domyn_edge: "DomynEdgeForCausalLM",
    attention.dory: "dory",
    attention.ergo: "ergo",
    attention.falcon: "falcon",
    attention.gemma4: "gemma4_text gemma4_unified_text",
    attention.gpt2: "bloom gpt2 gpt_bigcode",
    attention.inkling: "inkling_text InklingForCausalLM InklingForConditionalGeneration",
    attention.inkling2: "Inkling2ForConditionalGeneration Inkling2LoopForConditionalGeneration",
    attention.llama4: "llama4_text",
    attention.loop_coder: "IQuestLoopCoderForCausalLM",
    attention.mbart: "RadioMBartPrefixForCausalLM",
    attention.mimo_v2: "mimo_v2 mimo_v2_flash",
    attention.minicpm3: "minicpm3",
    attention.minimax_m3: "minimax_m3 minimax_m3_vl minimax_m3_vl_text",
    attention.nemotron_nas: "nemotron-nas",
    attention.pangu_sinks: "PanguProMoEV2ForCausalLM",
    attention.plamo3: "plamo3",
    attention.rnj1: "Rnj1ForCausalLM",
    attention.step: "step1 step3_text step3p5 step3p7",
    latent.deepseek_v2: "deepseek_v2",
    latent.deepseek_v4: "deepseek_ref deepseek_v4",
    latent.deepseek_v41: "deepseek_v41 deepseek_v41_text",
    latent.dots3_note: "dots3_note",
    latent.hy_v4_flash: "hy_v4_flash",
    latent.latent: """
        deepseek_v3 deepseek_v32 glm4_moe_lite glm_moe_dsa hy_v4 kimi_k2 mistral_large_4 youtu
        PanguUltraMoEForCausalLM
    """,
    latent.longcat: "longcat_flash",
    recurrent.alice: "AliceAIForCausalLM",
    recurrent.delta_net: "olmo_hybrid qwen3_5_moe_text qwen3_5_text qwen3_next",
    recurrent.falcon_h1: "falcon_h1",
    recurrent.glm5_next: "glm5_next_text",
    recurrent.granite_hybrid: "granitemoehybrid",
    recurrent.kimi_linear: "kimi_linear",
    recurrent.lfm2: "lfm2 lfm2_moe lfm3",
    recurrent.ling2_5: "BailingMoeV2_5ForCausalLM",
    recurrent.ling3: """
        BailingMoeV3ForCausalLM BailingMoeV3VLForConditionalGeneration MingV3ASRForConditionalGeneration
    """,
    recurrent.mamba2: "mamba2",
    recurrent.nemotron4: "Nemotron4ForConditionalGeneration",
    recurrent.nemotron_h: "nemotron_h",
    recurrent.qwen4: "qwen4_exp_text",
    recurrent.zamba2: "zamba2",
    recurrent.zaya: "zaya",
}
_FAMILY_BY_NAME = {name: family for family, names in _FAMILIES.items() for name in names.split()}

# The defaults that transformers uses for omitted fields, as (field, value, model types).
_DEFAULTS: tuple[tuple[str, object, str], ...] = (
    ("head_dim", 64, "gpt_oss"),
    ("head_dim", 128, "afmoe cohere2_moe cwm ernie4_5 glm glm4 hy_v3 laguna llama4_text mellum minimax_m2"),
    ("head_dim", 128, "minimax_m3 minimax_m3_vl minimax_m3_vl_text ministral3 muse_glimmer_text nemotron_h"),
    ("head_dim", 128, "qwen3 qwen3_vl_text seed_oss step3p5 step3p7"),
    (
        "head_dim",
        128,
        "cosmos3_edge_text inkling2_model inkling_text minicpm5_moe molmo3_text ricursive zaya",
    ),
    ("head_dim", 256, "gemma gemma2 gemma3_text gemma3n_text gemma4_text gemma4_unified_text vaultgemma"),
    ("head_dim", 256, "dory qwen3_5_moe_text qwen3_5_text qwen3_next qwen4_exp_text step3_text"),
    ("num_key_value_heads", None, "cohere gpt_neox llama modernbert-decoder olmo opt phi phi3"),
    ("num_key_value_heads", 4, "gemma2 gemma3_text"),
    ("num_key_value_heads", 8, "mistral"),
    ("swa_num_key_value_heads", 16, "inkling_text"),
    ("multi_query", True, "falcon gpt_bigcode"),
    ("kv_lora_rank", 512, "deepseek_v2"),
    ("qk_rope_head_dim", 64, "deepseek_v2"),
    ("num_kv_shared_layers", 15, "gemma3n_text"),
    ("attention_chunk_size", 8192, "llama4_text"),
    ("index_topk", 2048, "deepseek_v32 glm_moe_dsa hy_v4"),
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
    (
        "layer_types",
        [],
        "beam modernbert-decoder muse_glimmer_text muse_spark_text ricursive step3p5 step3p7",
    ),
)

_SPARSE_FAMILIES = (
    latent.deepseek_v4,
    latent.deepseek_v41,
    latent.dots3_note,
    latent.hy_v4_flash,
    latent.latent,
    recurrent.glm5_next,
    recurrent.kimi_linear,
    recurrent.nemotron4,
)
# Fields that change the cache layout, each with a description and the families that support the field.
_FEATURES: dict[str, tuple[str, tuple[_Family, ...]]] = {
    "is_encoder_decoder": ("an encoder and a decoder", ()),
    "cross_attention_layers": ("cross-attention", ()),
    "dual_chunk_attention_config": ("dual-chunk attention", ()),
    "use_cla": ("layers that share their KV cache", ()),
    "num_kv_shared_layers": ("layers that share their KV cache", (attention.attention, attention.gemma4)),
    "rswa_window": ("a sliding window over its replies", ()),
    "dsa_config": ("sparse attention", (recurrent.kimi_linear,)),
    "index_topk": ("sparse attention", _SPARSE_FAMILIES),
    "sparse_attention_config": ("sparse attention", (attention.minimax_m3,)),
    "compress_ratios": ("compressed attention", (latent.deepseek_v4, latent.deepseek_v41)),
    "interleaved_sliding_window": ("a window for each layer", (attention.plamo3,)),
    "attention_chunk_size": ("chunked attention", (attention.llama4, attention.mimo_v2)),
    "per_layer_config": ("layers with settings of their own", (attention.gemma4, attention.step)),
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
    family = _FAMILY_BY_NAME.get(architecture(config)) or _FAMILY_BY_NAME.get(name)
    if family is None:
        raise UnsupportedModelError(f"the model type {name}", "akv does not know its layers")
    for field, (feature, supported) in _FEATURES.items():
        if (config.get(field) or text.get(field)) and family not in supported:
            raise UnsupportedModelError(name, f"it has {feature} ({field})")
    defaults = {field: value for field, value, names in _DEFAULTS if name in names.split()}
    if text.get("layer_types") is None:
        text = text | {"layer_types": defaults.get("layer_types")}
    return family(Fields(name, defaults | text))


def architecture(config: dict[str, Any]) -> str:
    """Return the name by which vLLM chooses the model's class, or an empty string if there is none."""
    names = config.get("architectures")
    return str(names[0]) if isinstance(names, list) and names else ""


def is_causal(config: dict[str, Any]) -> bool:
    """Return False if the KV of a text token depends on later tokens."""
    text = language_model(config)
    is_bidirectional = text.get("use_bidirectional_attention") in (True, "all")
    # vLLM runs PaliGemma's language model causally, whatever this field says.
    is_paligemma = config.get("model_type") == "paligemma"
    return bool(text.get("is_causal", True)) and (is_paligemma or not is_bidirectional)
