"""Every generative architecture of vLLM has the result that docs/reference/models.md states."""

from dataclasses import replace

import pytest

from tests.support.model_table.architectures import read_architectures
from tests.support.model_table.checker import Checker
from tests.support.model_table.results import LayoutCheckError
from tests.support.model_table.table import PAGE, render
from tests.support.model_table.walk import check_complete, check_inner_classes, walk


def test_architecture_without_an_entry_is_noticed(checker: Checker) -> None:
    listed = read_architectures().keys() - {"Qwen3ForCausalLM"}
    with pytest.raises(LayoutCheckError, match="Qwen3ForCausalLM"):
        check_complete(listed, checker.generative_architectures())


def test_entry_that_builds_only_an_inner_class_is_noticed(checker: Checker) -> None:
    architectures = read_architectures()
    name = "UnlimitedOCR2TextForCausalLM"
    architectures[name] = replace(architectures[name], inside=None)
    with pytest.raises(LayoutCheckError, match=name):
        check_inner_classes(architectures, checker.inner_architectures())


def test_results_equal_the_committed_table(checker: Checker) -> None:
    fix = "if the new results are right, run `.venv/bin/python -m tests.support.model_table`"
    assert render(walk(checker)).splitlines() == PAGE.read_text().splitlines(), fix
