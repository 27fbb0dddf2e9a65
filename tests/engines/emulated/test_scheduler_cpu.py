"""The benchmark `scheduler-cpu` runs, and the pool's cheaper eviction policy changes no decision."""

import subprocess
from pathlib import Path

import pytest

from bench.__main__ import main
from bench.results import REPO_ROOT, Result
from bench.vllm.server import ENGINE_PYTHON

pytestmark = pytest.mark.nightly


def test_quick_run(tmp_path: Path) -> None:
    main(["scheduler-cpu", "--quick", "--output", str(tmp_path)])
    result = Result.model_validate_json((tmp_path / "scheduler-cpu.json").read_bytes())
    for cases in result.samples.values():
        assert cases["restore from a card"].keys() == {"akv pool", "akv staged"}
        assert min(cases["restore from a card"]["akv pool"]) > 0
    assert len(result.samples) == 3


def test_pool_evicts_the_same_chunks_as_vllms_lru() -> None:
    command = [str(ENGINE_PYTHON), "-m", "tests.support.vllm_eviction"]
    output = subprocess.check_output(command, cwd=REPO_ROOT, text=True, timeout=300)
    evictions_while_pinned = int(output.split()[-1])
    assert evictions_while_pinned > 100
