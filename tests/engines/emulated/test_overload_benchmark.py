"""The overload benchmark runs to completion."""

import pytest

from bench.overload import report
from bench.overload.cases import SIMULATED, UNIT
from bench.results import Result
from bench.suites.overload import measure
from bench.vllm.emulated.client import Emulator
from tests.support.links import REQUIRES_LINKS

pytestmark = [*REQUIRES_LINKS, pytest.mark.nightly]


def test_quick_run(emulator: Emulator) -> None:
    result = Result(suite="overload", quick=True)
    measure(emulator, result, quick=True)
    assert "checkpoints: steps" in report.table(result)
    assert SIMULATED in result.samples[UNIT]["restores-slow: mean TTFT, s"]
