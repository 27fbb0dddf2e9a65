"""Writes tiny random checkpoints into the directory given as argument. Runs in the engine's environment."""

import json
import shutil
import sys
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer, models
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    LlavaConfig,
    LlavaForConditionalGeneration,
    PreTrainedTokenizerFast,
    Qwen2VLConfig,
    Qwen2VLForConditionalGeneration,
)

HIDDEN = 128
COMMON = {
    "vocab_size": 512,
    "hidden_size": HIDDEN,
    "intermediate_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "max_position_embeddings": 2048,
    # Large weights make the output depend strongly on every KV block.
    "initializer_range": 0.15,
}


def write_model(directory: Path, model_type: str, seed: int, **config: object) -> None:
    torch.manual_seed(seed)
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(model_type, **COMMON | config))
    for name, parameter in model.named_parameters():
        if name.endswith("A_log"):  # Otherwise a recurrent state decays before it can affect the output.
            parameter.data.fill_(-6)
    model.save_pretrained(directory)


def layers(pattern: str) -> dict[str, object]:
    """Configure one layer per letter: S for a sliding window, L for linear and F for full attention."""
    names = {"S": "sliding_attention", "L": "linear_attention", "F": "full_attention"}
    return {"num_hidden_layers": len(pattern), "layer_types": [names[letter] for letter in pattern]}


def add_mtp_layer(source: Path, directory: Path) -> None:
    """Copy a Qwen3-Next model, and add a layer for multi-token prediction that repeats its last layer."""
    shutil.copytree(source, directory)
    weights = load_file(source / "model.safetensors")
    last_layer = f"model.layers.{AutoConfig.from_pretrained(source).num_hidden_layers - 1}."
    for name in [name for name in weights if name.startswith(last_layer)]:
        weights[name.replace(last_layer, "mtp.layers.0.")] = weights[name].clone()
    for norm in ("norm", "pre_fc_norm_hidden", "pre_fc_norm_embedding"):
        weights[f"mtp.{norm}.weight"] = weights["model.norm.weight"].clone()
    weights["mtp.fc.weight"] = torch.eye(HIDDEN).repeat(1, 2)
    save_file(weights, directory / "model.safetensors")


def write_adapter(directory: Path, rank: int = 8) -> None:
    directory.mkdir()
    layer = "base_model.model.model.layers.0.self_attn.q_proj"
    weights = {
        f"{layer}.lora_A.weight": torch.randn(rank, HIDDEN) / 5,
        f"{layer}.lora_B.weight": torch.randn(HIDDEN, rank) / 5,
    }
    save_file(weights, directory / "adapter_model.safetensors")
    config = {"r": rank, "lora_alpha": rank, "target_modules": ["q_proj"]}
    (directory / "adapter_config.json").write_text(json.dumps(config))


def write_tokenizer(directory: Path, **special_tokens: str) -> None:
    """Write a tokenizer that spells token 7 as "<7>"."""
    vocabulary = {f"<{token}>": token for token in range(512)}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="<0>"))
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, **special_tokens).save_pretrained(directory)
    # Without a config.json, vLLM retries for seconds.
    AutoConfig.for_model("llama").save_pretrained(directory)


def write_llava(directory: Path) -> None:
    """Write a model that turns an image into 400 tokens. A chat's prompt is its image and one more token."""
    torch.manual_seed(8)
    vision = COMMON | {"model_type": "clip_vision_model", "image_size": 280, "patch_size": 14}
    config = LlavaConfig(
        vision_config=vision, text_config=COMMON | {"model_type": "llama"}, image_token_index=511
    )
    write_tokenizer(directory, image_token="<511>")
    LlavaForConditionalGeneration(config).save_pretrained(directory)
    # vLLM expects the names that published checkpoints have.
    file = directory / "model.safetensors"
    weights = {
        name.replace("vision_tower.", "vision_tower.vision_model."): tensor.clone()
        for name, tensor in load_file(file).items()
    }
    save_file(weights, file)
    processor = {
        "processor_class": "LlavaProcessor",
        "patch_size": 14,
        "num_additional_image_tokens": 1,
        "vision_feature_select_strategy": "default",
    }
    images = {
        "image_processor_type": "CLIPImageProcessor",
        "size": 280,
        "crop_size": 280,
        "image_mean": [0.5] * 3,
        "image_std": [0.25] * 3,
    }
    (directory / "processor_config.json").write_text(json.dumps(processor))
    (directory / "preprocessor_config.json").write_text(json.dumps(images))
    (directory / "chat_template.jinja").write_text("<511><7>")


def write_qwen2_vl(directory: Path) -> None:
    """Write a model with M-RoPE, for prompts without images."""
    torch.manual_seed(10)
    rope = {"rope_type": "default", "rope_theta": 10_000, "mrope_section": [4, 6, 6]}
    config = Qwen2VLConfig(
        text_config=COMMON
        | {"num_key_value_heads": 2, "rope_parameters": rope, "bos_token_id": 0, "eos_token_id": 1},
        vision_config={"depth": 1, "embed_dim": 32, "hidden_size": HIDDEN, "num_heads": 2},
    )
    Qwen2VLForConditionalGeneration(config).save_pretrained(directory)


if __name__ == "__main__":
    root = Path(sys.argv[1])
    write_model(root / "llama", "llama", seed=1, num_key_value_heads=2)
    write_model(root / "retrained/llama", "llama", seed=2, num_key_value_heads=2)
    write_model(
        root / "mla",
        "deepseek_v2",
        seed=4,
        q_lora_rank=None,
        first_k_dense_replace=2,
        num_experts_per_tok=2,
        moe_layer_freq=1,
    )
    write_model(
        root / "experts",
        "deepseek_v2",
        seed=4,
        q_lora_rank=None,
        first_k_dense_replace=0,
        n_routed_experts=4,
        num_experts_per_tok=2,
        n_group=1,
        topk_group=1,
        scoring_func="softmax",
        moe_intermediate_size=128,
        moe_layer_freq=1,
    )
    heads = {"num_key_value_heads": 2, "head_dim": 32}
    gemma = {**heads, "sliding_window": 128, "query_pre_attn_scalar": 32, "tie_word_embeddings": False}
    write_model(root / "gemma3", "gemma3_text", seed=5, **gemma, **layers("SSSSSF"))
    write_model(
        root / "gpt_oss",
        "gpt_oss",
        seed=6,
        **heads | {"head_dim": 64},
        sliding_window=128,
        num_local_experts=4,
        num_experts_per_tok=2,
        **layers("SFSF"),
    )
    qwen = {
        # With these heads, a layer's state fits into the smallest block.
        "num_key_value_heads": 4,
        "head_dim": 128,
        "linear_num_key_heads": 1,
        "linear_num_value_heads": 2,
        "linear_key_head_dim": 64,
        "linear_value_head_dim": 64,
        "num_experts": 4,
        "num_experts_per_tok": 2,
        "moe_intermediate_size": 128,
        "shared_expert_intermediate_size": 128,
    }
    for name, pattern in (("qwen3_next", "LLLF"), ("stateless", "FF")):
        write_model(root / name, "qwen3_next", seed=7, **qwen, **layers(pattern))
        add_mtp_layer(root / name, root / "mtp" / name)
    write_llava(root / "llava")
    write_qwen2_vl(root / "qwen2_vl")
    write_adapter(root / "adapter")
    write_tokenizer(root / "tokenizer")
