"""Current families at the depth, width and block size of their released configurations."""

from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest

from bench.model_configs import CONFIGS
from bench.vllm.emulated.layouts import Depth
from tests.support.model_table.architectures import Architecture
from tests.support.model_table.checker import Checker, start_checker


class Release(NamedTuple):
    """A released model: its class, its configuration, its GPUs, and the block size that vLLM chooses."""

    architecture: str
    hf_config: dict[str, Any]
    ranks: int
    block_tokens: int


def with_media(model_type: str, text_config: dict[str, Any], **fields: object) -> dict[str, Any]:
    return {"model_type": model_type, "text_config": text_config, **fields}


NEMOTRON_3_NANO = CONFIGS["Nemotron-H-8B"] | {
    "hybrid_override_pattern": "MEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEMEM*EMEMEMEME",
    "hidden_size": 2688,
    "num_key_value_heads": 2,
    "head_dim": 128,
    "mamba_num_heads": 64,
    "mamba_ssm_cache_dtype": "float32",
}
KIMI_K3 = with_media("kimi_k3", CONFIGS["Kimi-K3"] | {"mla_use_nope": True})
GEMMA_4 = with_media("gemma4", CONFIGS["gemma-4-26B"], vision_config={})
MINIMAX_M3 = with_media("minimax_m3_vl", CONFIGS["MiniMax-M3"])
RELEASES = {
    "Llama-3.3-70B": Release("LlamaForCausalLM", CONFIGS["Llama-3.3-70B"], 2, 64),
    "Qwen3-235B-A22B": Release("Qwen3MoeForCausalLM", CONFIGS["Qwen3-235B"], 4, 64),
    "DeepSeek-V3.2": Release("DeepseekV32ForCausalLM", CONFIGS["DeepSeek-V3.2"], 2, 64),
    "GLM-5.2": Release("GlmMoeDsaForCausalLM", CONFIGS["GLM-5.2"], 2, 64),
    "DeepSeek-V4-Flash": Release("DeepseekV4ForCausalLM", CONFIGS["DeepSeek-V4-Flash"], 2, 256),
    "MiniMax-M3": Release("MiniMaxM3SparseForConditionalGeneration", MINIMAX_M3, 4, 128),
    "gpt-oss-120b": Release("GptOssForCausalLM", CONFIGS["gpt-oss-120b"], 1, 64),
    "gemma-4-26B": Release("Gemma4ForConditionalGeneration", GEMMA_4, 1, 128),
    "Qwen3.5-35B-A3B": Release("Qwen3_5MoeForConditionalGeneration", CONFIGS["Qwen3.5-35B"], 1, 1088),
    "Nemotron-3-Nano": Release("NemotronHForCausalLM", NEMOTRON_3_NANO, 1, 2112),
    "Kimi-K3": Release("KimiK3ForConditionalGeneration", KIMI_K3, 8, 768),
}


@pytest.fixture(scope="module")
def checker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Checker]:
    """A checker whose card holds all prompts of the largest model."""
    with start_checker(tmp_path_factory.mktemp("released"), full_size=True) as checker:
        yield checker


@pytest.mark.parametrize("name", RELEASES)
def test_released_model_is_restored_at_full_depth(checker: Checker, name: str) -> None:
    release = RELEASES[name]
    flags = {"max_model_len": max(4096, 4 * release.block_tokens)}  # This bounds the memory of the devices.
    architecture = Architecture(
        release.architecture, release.hf_config, name, ranks=[release.ranks], flags=flags
    )
    cache = checker.plan(architecture)
    assert cache.block_tokens == release.block_tokens
    checker.run(architecture, cache, depth=Depth.CONFIGURED)
