"""Every benchmark that needs no download runs to completion."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.__main__ import SUITES, main
from bench.links import unavailable_reason
from bench.results import Result
from bench.suites import peers_disk, peers_memory

_NEED_DOWNLOADS = (
    "gpu",
    "agents",
    "busy-engine",
    "peers-disk",
    "peers-memory",
    "failures",
    "vllm-ttft",
    "sglang-ttft",
    "saved-prefill",
    "serving",
    "scheduler-cpu",
    "shared-prefix",
)
_MARKS = {"tls": [pytest.mark.root, pytest.mark.unavailable(unavailable_reason())]}


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=_MARKS.get(name, ())) for name in SUITES if name not in _NEED_DOWNLOADS]
)
def test_quick_run(name: str, tmp_path: Path) -> None:
    main([name, "--quick", "--output", str(tmp_path)])
    result = Result.model_validate_json((tmp_path / f"{name}.json").read_bytes())
    assert result.quick
    assert result.samples


def test_akv_passes_the_faults_of_the_disk_comparison(tmp_path: Path) -> None:
    main(["peers-disk", "--quick", "--systems=akv", f"--output={tmp_path}", f"--peers-dir={tmp_path}/peers"])
    result = Result.model_validate_json((tmp_path / "peers-disk.json").read_bytes())
    assert [row["akv"] for row in result.samples[peers_disk.SURVIVED].values()] == [[100], [100]]
    assert [row["akv"] for row in result.samples[peers_disk.WRONG_VALUES].values()] == [[0], [0]]


def test_akv_serves_the_memory_comparison_from_its_default_tier(tmp_path: Path) -> None:
    options = ["--quick", "--systems=akv", "--batches=32", f"--peers-dir={tmp_path}/peers"]
    main(["peers-memory", *options, f"--output={tmp_path}"])
    result = Result.model_validate_json((tmp_path / "peers-memory.json").read_bytes())
    assert list(result.samples[peers_memory.HIT_RATE]["1 MiB x32"]) == ["akv"]
    assert list(result.samples[peers_memory.FILL_CPU]) == ["store 1 MiB x32", "read 1 MiB x32"]
