"""Rehearses every step of `make test-gpu` and `make bench WHAT=gpu`, because a real GPU's time is scarce."""

import os
import shlex
import subprocess
from pathlib import Path

import pytest

from bench.gpu import comparison, systems
from bench.restores import TTFT
from bench.results import Result
from tests.support.null_gpu.server import CUDA_ENVIRONMENT, FLAGS, VARIABLES
from tests.support.paths import REPO_ROOT

# For FP8 KV, vLLM would choose FlashAttention 4, which compiles its kernels.
_FLASH_ATTENTION_3 = "--attention-config.flash_attn_version=3"


def rehearse(folder: Path, *arguments: str) -> None:
    (folder / "counters").mkdir()
    variables = VARIABLES | {
        "ENGINE_FLAGS": shlex.join([*FLAGS, _FLASH_ATTENTION_3]),
        "LOGS": folder,
        "NULL_GPU_COUNTERS": folder / "counters",
        "PATH": f"{CUDA_ENVIRONMENT / 'bin'}:{os.environ['PATH']}",
    }
    environment = os.environ | {name: str(value) for name, value in variables.items()}
    subprocess.run(["make", *arguments], cwd=REPO_ROOT, env=environment, check=True)


def test_gpu_tests(tmp_path: Path) -> None:
    rehearse(tmp_path, "test-gpu", "OPTIONS=--numprocesses=2")


def test_gpu_benchmark(tmp_path: Path) -> None:
    rehearse(tmp_path, "bench", "WHAT=gpu", "QUICK=1", f"OPTIONS=--output={tmp_path}")

    result = Result.model_validate_json((tmp_path / "gpu.json").read_bytes())
    assert result.quick, "a time from the null GPU must never be published"
    assert list(result.samples[comparison.CONVERSATIONS]["requests/s"]) == list(systems.TITLES.values())
    from_drive = result.samples[TTFT]["hit from the drive, 16,384 tokens"]
    assert list(from_drive) == [systems.AKV, systems.FS_TIER, comparison.TRANSFER]
    for row, columns in result.samples[comparison.RESTORED].items():
        for system, percent in columns.items():
            assert system == systems.AKV or percent == pytest.approx([100]), (row, system)
