"""Every benchmark that needs no download runs to completion."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.__main__ import SUITES, main
from bench.results import Result

_NEED_DOWNLOADS = ("host-memory", "agents", "peers", "failures", "vllm-ttft", "serving", "scheduler-cpu")


@pytest.mark.parametrize("name", [name for name in SUITES if name not in _NEED_DOWNLOADS])
def test_quick_run(name: str, tmp_path: Path) -> None:
    main([name, "--quick", "--output", str(tmp_path)])
    result = Result.model_validate_json((tmp_path / f"{name}.json").read_bytes())
    assert result.quick
    assert result.samples
