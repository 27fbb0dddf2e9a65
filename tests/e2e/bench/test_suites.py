"""Every benchmark that needs no download runs to completion."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from akvcli.local import LocalCluster
from bench import drives
from bench.__main__ import SUITES, main
from bench.peers.install import run_command
from bench.results import BenchmarkError, Result
from bench.suites import striping
from controlplane.base.programs import find_program
from tests.support.prerequisites import require_programs

pytestmark = pytest.mark.nightly

_NEED_DOWNLOADS = ("agents", "peers", "failures", "vllm-ttft", "serving", "overload", "scheduler-cpu")
_TOO_SLOW = ("rolling-restart",)


@pytest.mark.parametrize("name", [name for name in SUITES if name not in _NEED_DOWNLOADS + _TOO_SLOW])
def test_quick_run(name: str, tmp_path: Path) -> None:
    if name == "drive":
        require_programs("fio")
    main([name, "--quick", "--output", str(tmp_path)])
    result = Result.model_validate_json((tmp_path / f"{name}.json").read_bytes())
    assert result.quick
    assert result.samples
    if name == "drive":
        assert (striping.RATE in result.samples) == (drives.unavailable_reason() is None)


def test_initiator_program_measures_or_reports_why_it_cannot() -> None:
    with LocalCluster(gateways=0) as cluster:
        [card] = cluster.cards
        command = (find_program("akv-loadgen"), "--target", f"{card.address}:{card.port}", "--seconds", 0.2)
        output = json.loads(run_command(*command, "--nqn", card.nqn, "--digests", "--qd", 8))
        assert output["kind"] == "kv"
        assert output["gb_per_s"] > 0
        with pytest.raises(BenchmarkError, match=str(card.stats()["max_value_bytes"])):
            run_command(*command, "--nqn", card.nqn, "--io-size", "16M")
        with pytest.raises(BenchmarkError, match=r"Connect to nqn\.other"):
            run_command(*command, "--nqn", "nqn.other")
        card.stop()
        with pytest.raises(BenchmarkError, match=r"(?i)connect"):
            run_command(*command, "--nqn", card.nqn)
