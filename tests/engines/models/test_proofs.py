"""One architecture of each kind of layout, the faults that a proof must notice, and the startup line."""

import pytest

from bench.vllm.emulated.results import WrongKvError
from tests.support.model_table.architectures import read_architectures
from tests.support.model_table.prover import Prover
from tests.support.model_table.results import Cache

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


def prove(prover: Prover, name: str, bug: str | None = None) -> Cache:
    cache = prover.survey(ARCHITECTURES[name], bug)
    assert isinstance(cache, Cache), cache
    prover.run(ARCHITECTURES[name], cache, bug)
    return cache


@pytest.mark.gate
@pytest.mark.parametrize("name", GATE)
def test_architecture_is_restored_after_a_restart(prover: Prover, name: str) -> None:
    assert set(prove(prover, name).kinds) == GATE[name]
    assert "is not proven" not in prover.log_file(ARCHITECTURES[name]).read_text()


@pytest.mark.parametrize(
    ("name", "bug"),
    [
        ("GptOssForCausalLM", "forget_the_last_layer"),
        ("Qwen3MoeForCausalLM", "store_sharded_layers_once"),
        ("HYV4FlashForCausalLM", "restore_the_last_token_beside_a_ring"),
    ],
)
def test_wrong_bytes_fail_the_proof(prover: Prover, name: str, bug: str) -> None:
    with pytest.raises(WrongKvError):
        prove(prover, name, bug)


@pytest.mark.parametrize(
    ("name", "bug", "message"),
    [
        ("Qwen3MoeForCausalLM", "store_nothing", "akv restores 0 tokens"),
        ("KimiLinearForCausalLM", "store_equal_layers_on_every_rank", "8 ranks store"),
    ],
)
def test_missing_hits_and_duplicate_bytes_fail_the_proof(
    prover: Prover, name: str, bug: str, message: str
) -> None:
    with pytest.raises(ValueError, match=message):
        prove(prover, name, bug)
