"""The commands for a real GPU, on a machine without one."""

import os
import subprocess

import pytest

from tests.support.paths import REPO_ROOT


@pytest.mark.programs("make")
@pytest.mark.parametrize(
    "arguments", [["test-gpu"], ["bench", "WHAT=gpu"], ["test-gpu", "PACK=build/gpu-pack"]]
)
def test_command_says_that_there_is_no_gpu(arguments: list[str]) -> None:
    environment = {"PATH": os.environ["PATH"], "CUDA_VISIBLE_DEVICES": ""}
    ended = subprocess.run(
        ["make", *arguments], cwd=REPO_ROOT, env=environment, capture_output=True, text=True, check=False
    )
    assert ended.returncode != 0
    assert "found no NVIDIA GPU" in ended.stderr
    assert not ended.stdout, "the command must not start to install anything"
