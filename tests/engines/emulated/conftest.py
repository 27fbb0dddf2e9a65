import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from akv.cli.local import LocalCluster
from bench.vllm.emulated.client import Emulator
from tests.support.emulated_testbed import SMALL_CHUNKS, EmulatedTestbed
from tests.support.engine_testbed import ALWAYS_LOAD, GATEWAY_SETTINGS


@pytest.fixture(scope="session")
def emulator() -> Iterator[Emulator]:
    with tempfile.TemporaryDirectory(prefix="akv-test-") as directory, Emulator(Path(directory)) as process:
        yield process


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(cards=3, gateways=2, settings=GATEWAY_SETTINGS) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def second_cache() -> Iterator[LocalCluster]:
    with LocalCluster(cards=1, settings=GATEWAY_SETTINGS) as cluster:
        yield cluster


@pytest.fixture
def testbed(emulator: Emulator, cluster: LocalCluster, tmp_path: Path) -> Iterator[EmulatedTestbed]:
    with closing(EmulatedTestbed(cluster, emulator, tmp_path)) as testbed:
        yield testbed
    testbed.recover()


@pytest.fixture
def small_chunks(testbed: EmulatedTestbed) -> None:
    testbed.options |= SMALL_CHUNKS


@pytest.fixture
def always_load(testbed: EmulatedTestbed) -> None:
    testbed.options |= ALWAYS_LOAD
