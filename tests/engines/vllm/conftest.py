"""The cluster and the vLLM servers that all tests share, because a server takes long to start."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.vllm.server import VllmServer, tier_config
from controlplane.local import LocalCluster
from tests.support.engine_testbed import GATEWAY_SETTINGS, TIMEOUTS, assert_no_exception
from tests.support.vllm_testbed import BLOCK_BYTES, VllmTestbed


@pytest.fixture(scope="session")
def testbed(models: Path) -> Iterator[VllmTestbed]:
    with LocalCluster(cards=4, gateways=2, settings=GATEWAY_SETTINGS) as cluster:
        testbed = VllmTestbed(cluster, models)
        with testbed.reference:
            yield testbed


@pytest.fixture(scope="session")
def connector_server(testbed: VllmTestbed) -> Iterator[VllmServer]:
    with testbed.connector_server("connector", max_num_batched_tokens=200) as server:
        yield server.wait_ready()


@pytest.fixture(scope="session")
def tier_server(testbed: VllmTestbed) -> Iterator[VllmServer]:
    # The tests reset the connector to empty its host pool.
    config = tier_config(64 * BLOCK_BYTES, model_id="tiny", clear_on_reset=False, **TIMEOUTS)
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
    assert_no_exception(server.read_log()[log_length:])
