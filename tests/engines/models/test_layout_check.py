"""One architecture of each kind of layout, and the faults that the layout check must notice."""

from dataclasses import replace

import pytest

from bench.vllm.emulated.results import WrongKvError
from tests.support.model_table.architectures import read_architectures
from tests.support.model_table.checker import Checker
from tests.support.model_table.results import Cache, Refused

ARCHITECTURES = read_architectures()
GATE = {
    "Qwen3MoeForCausalLM": {"dense"},
    "DeepseekV32ForCausalLM": {"MLA", "indexer"},
    "GptOssForCausalLM": {"dense", "window"},
    "Llama4ForCausalLM": {"dense", "chunked"},
    "Glm5NextForCausalLM": {"MLA", "compressed", "recurrent", "ring"},
    "HYV4FlashForCausalLM": {"MLA", "compressed", "ring"},
    "DeepseekV41ForCausalLM": {"MLA", "compressed", "replayed window", "ring"},
}


def restore(checker: Checker, name: str, bug: str | None = None) -> Cache:
    cache = checker.plan(ARCHITECTURES[name], bug)
    checker.run(ARCHITECTURES[name], cache, bug)
    return cache


@pytest.mark.gate
@pytest.mark.parametrize("name", GATE)
def test_architecture_is_restored_after_a_restart(checker: Checker, name: str) -> None:
    assert set(restore(checker, name).kinds) == GATE[name]


@pytest.mark.parametrize(
    ("name", "bug"),
    [
        ("GptOssForCausalLM", "forget_the_last_layer"),
        ("Qwen3MoeForCausalLM", "store_sharded_layers_once"),
        ("HYV4FlashForCausalLM", "restore_the_last_token_beside_a_ring"),
    ],
)
def test_wrong_bytes_fail_the_check(checker: Checker, name: str, bug: str) -> None:
    with pytest.raises(WrongKvError):
        restore(checker, name, bug)


@pytest.mark.parametrize(
    ("name", "bug", "message"),
    [
        ("Qwen3MoeForCausalLM", "store_nothing", "akv restores 0 tokens"),
        ("KimiLinearForCausalLM", "store_equal_layers_on_every_rank", "8 ranks store"),
    ],
)
def test_missing_hits_and_duplicate_bytes_fail_the_check(
    checker: Checker, name: str, bug: str, message: str
) -> None:
    with pytest.raises(ValueError, match=message):
        restore(checker, name, bug)


@pytest.mark.parametrize(
    ("name", "bug", "layer"),
    [
        ("LlamaForCausalLM", "copy_only_eight_layers", 8),
        ("Qwen2VLForConditionalGeneration", "forget_layer_100", 100),  # It shares another architecture's run.
        (
            "Lfm2ForCausalLM",
            "forget_layer_100",
            100,
        ),  # Its entry has three layers, and this one is recurrent.
    ],
)
def test_skipped_layer_fails_the_check(checker: Checker, name: str, bug: str, layer: int) -> None:
    with pytest.raises(WrongKvError, match=rf"layers\.{layer}\."):
        checker.survey(ARCHITECTURES[name], bug)


@pytest.mark.parametrize(
    ("name", "by", "reason"),
    [
        ("DiffusionGemmaForBlockDiffusion", "akv", "diffusion models"),
        ("NemotronLabsDiffusionForCausalLM", "akv", "diffusion models"),
        ("NemotronLabsDiffusionModel", "akv", "diffusion models"),
        ("VoxtralRealtimeGeneration", "akv", "realtime model"),
        ("UnlimitedOCR2TextForCausalLM", "vLLM", "KV transfer"),
    ],
)
def test_architecture_is_refused(checker: Checker, name: str, by: str, reason: str) -> None:
    result = checker.survey(ARCHITECTURES[name])
    assert isinstance(result, Refused)
    assert result.by == by
    assert reason in result.reason


@pytest.mark.parametrize(
    ("name", "fields", "message"),
    [
        ("DeepseekV4ForCausalLM", {"vision_n_layers": 1}, "vLLM runs DeepseekV4ForConditionalGeneration"),
        ("UnlimitedOCR2TextForCausalLM", {"sparse_attention_config": None}, "does not contain"),
    ],
)
def test_entry_that_builds_another_class_fails_the_check(
    checker: Checker, name: str, fields: dict[str, object], message: str
) -> None:
    entry = ARCHITECTURES[name]
    with pytest.raises(ValueError, match=message):
        checker.survey(replace(entry, hf_config={**entry.hf_config, **fields}))
