"""`akv size` answers for every architecture that the manual calls layout checked, as vLLM plans it."""

from dataclasses import replace
from typing import Any

import pytest

from akv.cli.sizing.config_file import ModelFiles
from akv.cli.sizing.footprint import derive_footprint
from akv.cli.sizing.layout import Engine
from bench.model_configs import CONFIGS
from tests.support.model_table.architectures import Architecture, read_architectures
from tests.support.model_table.checker import Checker
from tests.support.model_table.table import checked_architectures

ARCHITECTURES = read_architectures()
_WINDOWS = ["sliding_attention"] * 33
# Fields of the language model that reach the rules which the table's small entries do not.
VARIANTS: dict[str, dict[str, Any]] = {
    "BailingMoeV3ForCausalLM": {"num_hidden_layers": 42},
    "DeepseekV41ForCausalLM": CONFIGS["DeepSeek-V4.1-Flash"]["text_config"] | {"model_type": "deepseek_v41"},
    "DoryForCausalLM": {
        "n_input_layers": 8,
        "n_recurrent_layers": 56,
        "n_output_layers": 8,
        "n_recurrent_loops": 3,
    },
    "Dots3NoteForCausalLM": {"num_hidden_layers": 46, "layer_types": ["full_attention"] * 13 + _WINDOWS},
    "Gemma3ForCausalLM": {"sliding_window": 700},
    "Glm5NextForConditionalGeneration": CONFIGS["GLM-5.3-Flash"]["text_config"],
    "KimiK31ForConditionalGeneration": CONFIGS["Kimi-K3"]
    | {"dsa_config": {"dsa_layers": [*range(4, 93, 4), 93]}},
    "Qwen4ExpForCausalLM": {"mamba_ssm_dtype": "float32", "ple_layer_ids": [2, 6]},
}


@pytest.mark.parametrize("name", checked_architectures())
def test_size_has_the_chunks_that_vllm_plans(checker: Checker, name: str) -> None:
    compare(checker, ARCHITECTURES[name])


@pytest.mark.parametrize("name", VARIANTS)
def test_size_follows_the_fields_of_a_variant(checker: Checker, name: str) -> None:
    config = dict(ARCHITECTURES[name].hf_config)
    if "text_config" in config:
        config["text_config"] = config["text_config"] | VARIANTS[name]
    else:
        config |= VARIANTS[name]
    compare(checker, replace(ARCHITECTURES[name], hf_config=config))


def compare(checker: Checker, architecture: Architecture) -> None:
    chunks = checker.plan_chunks(architecture)
    for (ranks, dtype), plan in chunks.plans.items():
        layout = derive_footprint(ModelFiles(chunks.config), Engine(dtype, ranks)).layout
        assert plan == {
            "chunk_tokens": layout.block_tokens,
            "prefix_bytes": layout.full_chunks * layout.chunk_bytes,
            "checkpoint_bytes": layout.checkpoint_bytes,
        }, f"on {ranks} GPUs with the dtype {dtype}"
