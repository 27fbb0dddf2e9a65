from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.akv_command import START_TIMEOUT, start_akv
from tests.support.null_gpu.server import missing_prerequisite
from tests.support.prerequisites import unavailable
from tests.support.procs import START


@pytest.fixture(scope="session", autouse=True)
def null_gpu() -> None:
    if reason := missing_prerequisite():
        unavailable(reason)


@pytest.fixture
def gateway(short_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    """The socket of an `akv serve` with an empty cache."""
    tier = ["--memory-tier=off"] if request.node.get_closest_marker("no_memory_tier") else []
    with start_akv("serve", "--dir", short_path / "akv", "--capacity", "4G", *tier) as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        yield short_path / "akv/gateway.sock"
