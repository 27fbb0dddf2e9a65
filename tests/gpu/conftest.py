import os
import tempfile
from collections.abc import Iterator
from itertools import accumulate
from pathlib import Path

import psutil
import pytest

from bench.gpu.engine import allow_interrupts
from bench.gpu.models import run_python
from tests.gpu.served_models import CASES, ServedModel
from tests.support.engine_testbed import assert_no_exception

_CORES_PER_ENGINE = 2
_HOST_BYTES_PER_ENGINE = 6 << 30


def pytest_configure() -> None:
    allow_interrupts()


def gpu_bytes() -> int:
    return int(run_python("-c", "import torch; print(torch.cuda.get_device_properties(0).total_memory)"))


def pytest_xdist_auto_num_workers() -> int:
    """Start as many engines at once as the host holds, because a start takes longer than its tests."""
    by_cores = len(os.sched_getaffinity(0)) // _CORES_PER_ENGINE
    by_memory = psutil.virtual_memory().available // _HOST_BYTES_PER_ENGINE
    capacity = gpu_bytes()
    totals = accumulate(sorted((case.gpu_bytes for case in CASES), reverse=True))
    by_gpu = sum(total <= capacity for total in totals)
    return max(1, min(by_cores, by_memory, by_gpu))


@pytest.fixture(scope="module")
def running(request: pytest.FixtureRequest) -> Iterator[ServedModel]:
    case = request.param
    if not case.is_small and case.gpu_bytes > gpu_bytes():
        pytest.skip(f"{case.name} needs a GPU with {case.gpu_bytes >> 30} GiB")
    with tempfile.TemporaryDirectory() as folder:
        served = ServedModel(case, Path(folder))
        with served.engine as engine:
            engine.wait_ready().wait_caching()
            yield served


@pytest.fixture
def served(running: ServedModel) -> Iterator[ServedModel]:
    """The engine of the test's case, whose log must have no exception of akv after the test."""
    start = len(running.engine.read_log())
    yield running
    assert_no_exception(running.engine.read_log()[start:])
