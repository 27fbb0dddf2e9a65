"""The connector's imports, overrides, calls and attributes fit the installed vLLM."""

import subprocess

import pytest

from tests.support.paths import REPO_ROOT
from tests.support.procs import python_module


@pytest.mark.gate
def test_connector_fits_the_installed_vllm() -> None:
    subprocess.run(python_module("tools.check_vllm"), cwd=REPO_ROOT, timeout=1200, check=True)
