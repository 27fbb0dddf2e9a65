"""The cluster and the vLLM servers that all tests share, because a server takes long to start."""

import re
import subprocess
from collections.abc import Iterator

import pytest

from bench.vllm.server import ENGINE_PYTHON, VllmServer, tier_config
from controlplane.local import LocalCluster
from tests.support.paths import REPO_ROOT
from tests.support.vllm_testbed import BLOCK_BYTES, TIMEOUTS, VllmTestbed

# Without the read cache, every load reaches a card.
GATEWAY_SETTINGS = {"read_cache_size": 0, "lookup_timeout_ms": 3000, "io_timeout_ms": 30_000}


@pytest.fixture(scope="session")
def testbed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[VllmTestbed]:
    directory = tmp_path_factory.mktemp("vllm")
    with LocalCluster(cards=4, gateways=2, settings=GATEWAY_SETTINGS) as cluster:
        testbed = VllmTestbed(cluster, directory)
        subprocess.run(
            [ENGINE_PYTHON, "-m", "tests.support.tiny_models", directory], cwd=REPO_ROOT, check=True
        )
        with testbed.reference:
            yield testbed


@pytest.fixture(autouse=True)
def seed_prompts(testbed: VllmTestbed, request: pytest.FixtureRequest) -> None:
    """Give each test its own prompts, the same in every run."""
    testbed.random.seed(request.node.name)


@pytest.fixture(scope="session")
def connector_server(testbed: VllmTestbed) -> Iterator[VllmServer]:
    with testbed.connector_server("connector", max_num_batched_tokens=200) as server:
        yield server.wait_ready()


@pytest.fixture(scope="session")
def tier_server(testbed: VllmTestbed) -> Iterator[VllmServer]:
    config = tier_config(64 * BLOCK_BYTES, model_id="tiny", **TIMEOUTS)
    with testbed.server("tier", kv_transfer_config=config) as server:
        yield server.wait_ready()


@pytest.fixture
def engine(testbed: VllmTestbed, request: pytest.FixtureRequest) -> Iterator[VllmServer]:
    """The shared `AkvConnector` server, or the `AkvTier` server if parametrized with "tier".

    After each test, the server must have released every block, logged no exception and resumed caching.
    """
    server = request.getfixturevalue(f"{getattr(request, 'param', 'connector')}_server")
    testbed.reference.wait_ready()
    testbed.wait_until_caching(server)
    testbed.evict(server)
    testbed.random.seed(f"body of {request.node.name}")
    log_length = len(server.read_log())
    yield server
    testbed.wait_until_caching(server)
    assert not re.search(r"akv:? .*failed$", server.read_log()[log_length:], re.MULTILINE)
