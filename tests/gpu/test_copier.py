"""The copier on a real GPU, without vLLM."""

import os
from pathlib import Path

import akv_client
import pytest

from bench.gpu.models import run_python
from tests.support.paths import REPO_ROOT


def test_copies_are_exact_while_another_stream_is_busy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(
        "PYTHONPATH", os.pathsep.join(map(str, (REPO_ROOT, Path(akv_client.__file__).parents[1])))
    )
    print(run_python("-m", "tests.support.copier_checks", "busy_gpu"))
