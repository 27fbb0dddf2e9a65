"""vLLM's GPU model runner in Triton's interpreter gives the same output with akv as without a cache."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.vllm_gpu_runner import TRITON
from tests.support.vllm_testbed import VllmTestbed, run_testbed


@pytest.fixture(scope="module")
def testbed(models: Path) -> Iterator[VllmTestbed]:
    assert TRITON.exists(), "run tools/setup-engines --triton"
    with run_testbed(models) as testbed:
        yield testbed
