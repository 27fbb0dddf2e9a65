"""The fields that determine the cache of well-known models, in the forms that their `config.json` has."""

from typing import Any


def _attention(model_type: str, layers: int, heads: int, kv_heads: int, hidden: int) -> dict[str, Any]:
    return {
        "model_type": model_type,
        "num_hidden_layers": layers,
        "num_attention_heads": heads,
        "num_key_value_heads": kv_heads,
        "hidden_size": hidden,
    }


_MLA = {"kv_lora_rank": 512, "qk_rope_head_dim": 64, "qk_nope_head_dim": 128, "v_head_dim": 128}
_INDEXER = {"index_topk": 2048, "index_head_dim": 128}
_DELTA_NET = {
    "head_dim": 256,
    "full_attention_interval": 4,
    "linear_conv_kernel_dim": 4,
    "linear_key_head_dim": 128,
    "linear_num_key_heads": 16,
    "linear_num_value_heads": 32,
    "linear_value_head_dim": 128,
}
CONFIGS: dict[str, dict[str, Any]] = {
    "Llama-3.3-70B": _attention("llama", 80, 64, 8, 8192) | {"max_position_embeddings": 131072},
    "Qwen2.5-7B": _attention("qwen2", 28, 28, 4, 3584)
    | {"sliding_window": 131072, "use_sliding_window": False, "max_window_layers": 28},
    "Qwen3-235B": _attention("qwen3_moe", 94, 64, 4, 4096) | {"head_dim": 128, "sliding_window": None},
    "Mistral-7B-v0.1": _attention("mistral", 32, 32, 8, 4096) | {"sliding_window": 4096},
    "DeepSeek-V3": _attention("deepseek_v3", 61, 128, 128, 7168) | _MLA,
    "Kimi-K2": _attention("kimi_k2", 61, 64, 64, 7168) | _MLA,
    "gemma-3-4b": {
        "model_type": "gemma3",
        "text_config": {
            "model_type": "gemma3_text",
            "hidden_size": 2560,
            "num_hidden_layers": 34,
            "sliding_window": 1024,
        },
    },
    "gemma-3-27b": {
        "model_type": "gemma3",
        "text_config": _attention("gemma3_text", 62, 32, 16, 5376)
        | {"head_dim": 128, "sliding_window": 1024},
    },
    "gpt-oss-120b": _attention("gpt_oss", 36, 64, 8, 2880)
    | {"head_dim": 64, "sliding_window": 128, "layer_types": ["sliding_attention", "full_attention"] * 18},
    "Qwen3-Next-80B": _attention("qwen3_next", 48, 16, 2, 2048) | _DELTA_NET | {"use_sliding_window": False},
    "Qwen3.5-35B": {
        "model_type": "qwen3_5_moe",
        "text_config": _attention("qwen3_5_moe_text", 40, 16, 2, 2048)
        | _DELTA_NET
        | {"mamba_ssm_dtype": "float32", "layer_types": [*["linear_attention"] * 3, "full_attention"] * 10},
    },
    "Nemotron-H-8B": _attention("nemotron_h", 52, 32, 8, 4096)
    | {
        "hybrid_override_pattern": "M-M-M-M*-M-M-M-M-M*-M-M-M-M-M*-M-M-M-M-M*-M-M-M-M-M-",
        "mamba_num_heads": 128,
        "mamba_head_dim": 64,
        "n_groups": 8,
        "ssm_state_size": 128,
        "conv_kernel": 4,
    },
    "granite-4.0-h-small": _attention("granitemoehybrid", 40, 32, 8, 4096)
    | {
        "layer_types": [*["mamba"] * 5, "attention", *["mamba"] * 4] * 4,
        "mamba_n_heads": 128,
        "mamba_d_head": 64,
        "mamba_n_groups": 1,
        "mamba_d_state": 128,
        "mamba_d_conv": 4,
    },
    "DeepSeek-V3.2": _attention("deepseek_v32", 61, 128, 128, 7168) | _MLA | _INDEXER,
    "GLM-5.2": _attention("glm_moe_dsa", 78, 64, 64, 6144)
    | _MLA
    | _INDEXER
    | {"index_topk_freq": 4, "index_skip_topk_offset": 3},
    "DeepSeek-V4-Flash": _attention("deepseek_v4", 43, 64, 1, 4096)
    | _INDEXER
    | {"head_dim": 512, "sliding_window": 128, "compress_ratios": [0, 0, *[4, 128] * 20, 4, 0]},
    "DeepSeek-V4.1-Flash": {
        "model_type": "deepseek_v41",
        "text_config": _attention("deepseek_v41_text", 40, 64, 1, 5120)
        | {"head_dim": 512, "sliding_window": 128, "compress_ratios": [0, 0, *[2] * 18, *[1] * 20, 0, 0, 0]}
        | {"index_topk": 512, "index_head_dim": 128, "kv_source_layer_ids": [2, 8, 14, 20]}
        | {"index_source_layer_ids": [2, 8, 14, 20, 24, 28, 32, 36]},
    },
    "GLM-5.3-Flash": {
        "model_type": "glm5_next",
        "text_config": _attention("glm5_next_text", 45, 64, 64, 4096)
        | _INDEXER
        | {
            "kv_lora_rank": 512,
            "qk_rope_head_dim": 0,
            "index_kpool": 4,
            "layer_types": [
                *[*["linear_attention"] * 3, "deepseek_sparse_attention"] * 11,
                "linear_attention",
            ],
            "linear_attn_config": {"num_heads": 64, "head_dim": 128, "short_conv_kernel_size": 4},
        },
    },
    "gemma-4-26B": _attention("gemma4_text", 30, 16, 8, 2816)
    | {"sliding_window": 1024, "attention_k_eq_v": True, "num_global_key_value_heads": 2},
    "gemma-4-E4B": _attention("gemma4_text", 42, 8, 2, 2560)
    | {"sliding_window": 512, "num_kv_shared_layers": 18},
    "Llama-4-Scout": _attention("llama4_text", 48, 40, 8, 5120) | {"attention_chunk_size": 8192},
    "MiMo-V2-Flash": _attention("mimo_v2_flash", 48, 64, 4, 4096)
    | {"head_dim": 192, "v_head_dim": 128, "hybrid_layer_pattern": [0] * 9 + [1] * 39}
    | {"swa_head_dim": 192, "swa_v_head_dim": 128, "swa_num_key_value_heads": 8, "sliding_window_size": 128},
    "MiniMax-M3": _attention("minimax_m3_vl_text", 60, 64, 4, 6144)
    | {
        "head_dim": 128,
        "sparse_attention_config": {"sparse_index_dim": 128, "sparse_attention_freq": [0] * 3 + [1] * 57},
    },
    "Kimi-K3": _attention("kimi_linear", 93, 96, 96, 7168)
    | _MLA
    | {
        "linear_attn_config": {
            "num_heads": 96,
            "head_dim": 128,
            "short_conv_kernel_size": 4,
            "kda_layers": [number for number in range(1, 93) if number % 4],
            "full_attn_layers": [*range(4, 93, 4), 93],
        }
    },
}
