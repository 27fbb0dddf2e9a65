"""Every generative architecture of vLLM has the result that docs/models.md states."""

import pytest

from tests.support.model_table.architectures import read_architectures
from tests.support.model_table.prover import Prover
from tests.support.model_table.results import NotProvenError
from tests.support.model_table.table import render
from tests.support.model_table.walk import check_complete, walk


def test_architecture_without_an_entry_is_noticed(prover: Prover) -> None:
    listed = read_architectures().keys() - {"Qwen3ForCausalLM"}
    with pytest.raises(NotProvenError, match="Qwen3ForCausalLM"):
        check_complete(listed, prover.generative_architectures())


def test_results_equal_the_committed_table(prover: Prover) -> None:
    for file, text in render(walk(prover)).items():
        fix = "if the new results are right, run `.venv/bin/python -m tests.support.model_table`"
        assert text.splitlines() == file.read_text().splitlines(), fix
