"""Bytes per token from `config.json`. `tests/engines/vllm` compares them with what vLLM stores."""

from __future__ import annotations

from contextlib import suppress
from itertools import product
from typing import Any

import pytest

from akv.cli.sizing.catalog import parse_model
from akv.cli.sizing.fields import language_model
from akv.cli.sizing.layout import Engine, Layout, plan_layout
from akv.cli.sizing.model import Layer, UnsupportedModelError
from bench.model_configs import CONFIGS

KIB = 1024
LLAMA = CONFIGS["Llama-3.3-70B"]


def layout_of(name: str, **settings: Any) -> Layout:
    return plan_layout(parse_model(CONFIGS[name]), Engine(**settings))


@pytest.mark.parametrize(
    ("name", "bytes_per_token", "checkpoint_bytes"),
    [
        ("Llama-3.3-70B", 320 * KIB, 0),
        ("Qwen2.5-7B", 56 * KIB, 0),
        ("Qwen3-235B", 188 * KIB, 0),
        ("DeepSeek-V3", 61 * 576 * 2, 0),
        ("Kimi-K2", 61 * 576 * 2, 0),
        ("Mistral-7B-v0.1", 128 * KIB / 2, 4096 * 128 * KIB),
        ("gemma-3-27b", (10 + 52 / 8) * 8 * KIB, 1024 * 52 * 8 * KIB),
        ("gemma-3-4b", (5 + 29 / 8) * 4 * KIB, 1024 * 29 * 4 * KIB),
        ("gpt-oss-120b", 36 * KIB * 65 / 64, 128 * 36 * KIB),
        # Each state is padded to a block of 576 tokens, and every step of 14 blocks has one.
        ("Qwen3-Next-80B", 24 * KIB * 17 / 14, 36 * 576 * 2 * KIB),
        ("DeepSeek-V3.2", 61 * (1152 + 132), 0),
        ("GLM-5.2", 78 * 1152 + 21 * 132, 0),
        ("MiniMax-M3", 60 * 2 * KIB + 57 * 256, 0),
        ("gemma-4-26B", (5 * 4 + 25 * 8 / 8) * KIB, 1024 * 25 * 8 * KIB),
        # Only the first 24 layers have a cache.
        ("gemma-4-E4B", (4 * 4 + 20 * 2 / 16) * KIB, 512 * 20 * 2 * KIB),
        ("Llama-4-Scout", (12 + 36 * 127 / 128) * 4 * KIB, (8192 - 64) * 36 * 4 * KIB),
        ("MiMo-V2-Flash", (9 * 2.5 + 39 * 5 / 64) * KIB, 128 * 39 * 5 * KIB),
    ],
)
def test_known_models(name: str, bytes_per_token: float, checkpoint_bytes: int) -> None:
    layout = layout_of(name)
    assert layout.bytes_per_token == pytest.approx(bytes_per_token)
    assert layout.checkpoint_bytes == checkpoint_bytes


@pytest.mark.parametrize("ranks", [1, 8])
def test_mla_beside_recurrent_layers_is_stored_once(ranks: int) -> None:
    layout = layout_of("Kimi-K3", tensor_parallel_size=ranks, checkpoint_interval=0)
    assert layout.bytes_per_token == 24 * 576 * 2


@pytest.mark.parametrize(
    ("name", "settings", "block_tokens"),
    [
        ("Qwen3-Next-80B", {"block_size": 16}, 544),
        ("Qwen3-Next-80B", {"block_size": 16, "kv_cache_dtype": "fp8"}, 1072),
        ("Qwen3-Next-80B", {"block_size": 16, "tensor_parallel_size": 4}, 272),
        ("Qwen3.5-35B", {"block_size": 16}, 1056),
        ("Kimi-K3", {"tensor_parallel_size": 8}, 768),
        ("Nemotron-H-8B", {"block_size": 16}, 1040),
        ("granite-4.0-h-small", {"block_size": 16}, 528),
    ],
)
def test_block_grows_to_hold_a_state(name: str, settings: dict[str, Any], block_tokens: int) -> None:
    assert layout_of(name, **settings).block_tokens == block_tokens


@pytest.mark.parametrize(
    ("name", "settings", "tokens"),
    [
        ("Llama-3.3-70B", {"tensor_parallel_size": 8}, 64),
        ("Llama-3.3-70B", {"tensor_parallel_size": 8, "kv_cache_dtype": "fp8"}, 128),
        ("Llama-3.3-70B", {"tensor_parallel_size": 8, "chunk_tokens": 100}, 128),
        ("Llama-3.3-70B", {"tensor_parallel_size": 1}, 32),  # The next size would have values of 20 MiB.
        ("gpt-oss-120b", {}, 64),
        ("gpt-oss-120b", {"tensor_parallel_size": 8}, 256),
    ],
)
def test_chunk_has_several_blocks(name: str, settings: dict[str, Any], tokens: int) -> None:
    assert layout_of(name, block_size=16, **settings).block_tokens == tokens


def test_replicated_heads_are_stored_once_only_with_mla() -> None:
    for name, copies in (("DeepSeek-V3", 1), ("Qwen3-235B", 2), ("gemma-3-4b", 2)):
        parallel = layout_of(name, tensor_parallel_size=8)
        assert parallel.bytes_per_token == copies * layout_of(name).bytes_per_token
    replicated = layout_of("Qwen3-Next-80B", tensor_parallel_size=8, checkpoint_interval=0)
    assert replicated.bytes_per_token == 4 * 24 * KIB


def test_sparse_attention_keeps_positions_and_index_keys_in_their_own_formats() -> None:
    assert layout_of("DeepSeek-V3.2", kv_cache_dtype="fp8").bytes_per_token == 61 * (656 + 132)
    assert layout_of("DeepSeek-V3.2", kv_cache_dtype="fp8_e4m3").bytes_per_token == 61 * (576 + 132)


def test_compressed_attention() -> None:
    layout = layout_of("DeepSeek-V4-Flash", kv_cache_dtype="fp8")
    assert layout.full_chunks * layout.chunk_bytes == 1_002_240
    assert layout.checkpoint_bytes == 15_467_904
    with pytest.raises(ValueError, match="omit --kv-cache-dtype"):
        layout_of("DeepSeek-V4-Flash")


def test_replayed_windows_and_shared_histories_are_not_stored() -> None:
    layout = layout_of("DeepSeek-V4.1-Flash", kv_cache_dtype="fp8")
    assert layout.bytes_per_token * 64 == 3 * (19_008 + 4608) + 37_440 + 8640
    assert layout.checkpoint_bytes == 0


def test_pooled_index_keys_beside_recurrent_layers() -> None:
    layout = layout_of("GLM-5.3-Flash", tensor_parallel_size=8, checkpoint_interval=0)
    assert layout.bytes_per_token == 11 * (1024 + 132 / 4)
    assert layout.checkpoint_bytes == 34 * 8 * 640 * 1024


def test_architecture_decides_before_the_model_type() -> None:
    gemma = CONFIGS["gemma-3-27b"]["text_config"] | {"layer_types": ["sliding_attention"] * 62}
    assert parse_model(gemma).layers == {Layer.WINDOW: 62}
    assert parse_model(gemma | {"architectures": ["Rnj1ForCausalLM"]}).layers == {Layer.FULL: 62}


@pytest.mark.parametrize(
    "config", [{"llm_config": LLAMA}, {"language_config": LLAMA}, {"thinker_config": {"text_config": LLAMA}}]
)
def test_language_model_may_be_nested(config: dict[str, Any]) -> None:
    assert parse_model(config) == parse_model(LLAMA)


def test_gemma4_as_transformers_saves_it() -> None:
    published = CONFIGS["gemma-4-26B"]
    overrides = {f"{number:02}": {"head_dim": 512, "num_key_value_heads": 2} for number in range(5, 30, 6)}
    saved = published | {"num_global_key_value_heads": None, "per_layer_config": overrides}
    assert parse_model(saved) == parse_model(published | {"use_bidirectional_attention": "vision"})


def test_layers_without_attention_store_nothing() -> None:
    blocks = [{"attention": {"n_heads_in_group": 8}}, {"attention": {"no_op": True}}] * 40
    model = parse_model(LLAMA | {"model_type": "nemotron-nas", "block_configs": blocks})
    assert plan_layout(model, Engine()).bytes_per_token == 160 * KIB


@pytest.mark.parametrize("name", CONFIGS)
def test_invalid_fields_raise_no_other_error(name: str) -> None:
    values: tuple[object, ...] = (None, 0, -1, 1, 1 << 50, "x", [], [[]], {"x": []})
    config = language_model(CONFIGS[name])
    for field, value in product(config, values):
        with suppress(UnsupportedModelError):
            assert plan_layout(parse_model(config | {field: value}), Engine("fp8")).chunk_bytes > 0


def test_checkpoint_interval_is_rounded_up_to_whole_blocks() -> None:
    layout = layout_of("Qwen3-Next-80B", checkpoint_interval=1200)
    assert (layout.block_tokens, layout.interval_blocks) == (576, 3)


def test_settings_that_vllm_refuses() -> None:
    with pytest.raises(ValueError, match="must divide the 32 heads"):
        layout_of("Qwen3-Next-80B", tensor_parallel_size=6)
    with pytest.raises(ValueError, match="4 KV heads"):
        layout_of("Qwen2.5-7B", tensor_parallel_size=3)


def test_window_applies_only_where_it_is_used() -> None:
    qwen = CONFIGS["Qwen2.5-7B"] | {"use_sliding_window": True, "max_window_layers": 20}
    assert parse_model(qwen).layers == {Layer.FULL: 20, Layer.WINDOW: 8}
    assert parse_model(LLAMA | {"model_type": "phi3", "sliding_window": 262144}).layers == {Layer.FULL: 80}


@pytest.mark.parametrize(
    ("config", "named"),
    [
        (LLAMA | {"index_topk": 2048}, "llama: it has sparse attention"),
        (CONFIGS["DeepSeek-V3"] | {"num_kv_shared_layers": 15}, "share their KV"),
        (LLAMA | {"attention_chunk_size": 8192}, "chunked attention"),
        (CONFIGS["gemma-4-26B"] | {"use_bidirectional_attention": "all"}, "akv refuses"),
        (CONFIGS["gemma-4-26B"] | {"per_layer_config": {"5": {"head_dim": 64}}}, "differ in their heads"),
        (CONFIGS["DeepSeek-V4-Flash"] | {"compress_ratios": [2] * 43}, "layers of type 2"),
        (LLAMA | {"layer_types": ["full_attention"]}, "only 1 of its 80"),
        (LLAMA | {"model_type": "cwm"}, "does not list"),
        ({"is_encoder_decoder": True, "text_config": LLAMA}, "an encoder and a decoder"),
        (LLAMA | {"model_type": "jamba"}, "model type jamba"),
        (LLAMA | {"layer_types": ["full_attention", "conv"]}, "layers of type conv"),
        (LLAMA | {"layer_types": ["mamba", "sliding_attention"]}, "layers of type mamba"),
        (CONFIGS["granite-4.0-h-small"] | {"layer_types": ["mlp"] * 40}, "no layers with a cache"),
        (
            LLAMA | {"model_type": "plamo3", "interleaved_sliding_window": [64, 128]},
            "differ in their windows",
        ),
        (LLAMA | {"model_type": "granitemoehybrid"}, "does not list"),
        (LLAMA | {"num_hidden_layers": "80"}, "num_hidden_layers"),
        (LLAMA | {"num_key_value_heads": [8, 4]}, "num_key_value_heads"),
        ({}, "model type None"),
    ],
)
def test_other_models_are_refused_by_name(config: dict[str, Any], named: str) -> None:
    with pytest.raises(UnsupportedModelError, match=f"{named}.*--bytes-per-token"):
        parse_model(config)
