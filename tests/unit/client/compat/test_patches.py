"""The client replaces no function of an engine beyond those that its two lists name."""

import re
from types import ModuleType

import pytest
from akv_client.compat.hooks import Patch
from akv_client.sglang import patches as sglang_patches
from akv_client.vllm import patches as vllm_patches

from tests.support.paths import REPO_ROOT

CLIENT = REPO_ROOT / "integration/akv_client"


@pytest.mark.parametrize(("patches", "count"), [(vllm_patches, 6), (sglang_patches, 19)])
def test_number_of_patches_only_falls(patches: ModuleType, count: int) -> None:
    assert sum(isinstance(value, Patch) for value in vars(patches).values()) == count


def test_only_the_lists_create_patches() -> None:
    calls = re.compile(r"\b(wrap|Patch|setattr)\(")
    users = {str(file.relative_to(CLIENT)) for file in CLIENT.rglob("*.py") if calls.search(file.read_text())}
    assert users == {"compat/hooks.py", "sglang/patches.py", "vllm/patches.py"}
