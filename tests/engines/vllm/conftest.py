"""The cluster and the vLLM servers that all tests share, because a server takes long to start."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from akv.cli.local import LocalCluster
from bench.vllm.server import VllmServer
from tests.support.engine_log import LogMark
from tests.support.engine_testbed import GATEWAY_SETTINGS, assert_no_exception
from tests.support.fork_server import ForkServer, run_fork_server
from tests.support.vllm_testbed import BLOCK_BYTES, SMALL_CHUNKS, VllmTestbed

# The slowest of the modules that `vllm serve` imports. The connector is not among them.
_SERVER_MODULES = (
    "vllm.entrypoints.cli.main",
    "vllm.entrypoints.cli.benchmark.main",
    "vllm.entrypoints.cli.launch",
    "vllm.entrypoints.cli.serve",
    "vllm.model_executor.layers.quantization.online.base",
    "vllm.v1.engine.async_llm",
)
_EXTENSION = "tests.support.vllm_extension.Extension"


@pytest.fixture(scope="session")
def fork_server() -> Iterator[ForkServer]:
    with run_fork_server(*_SERVER_MODULES) as server:
        yield server


@pytest.fixture(scope="session")
def testbed(fork_server: ForkServer, models: Path) -> Iterator[VllmTestbed]:
    with LocalCluster(cards=4, gateways=2, settings=GATEWAY_SETTINGS) as cluster, ExitStack() as cleanup:
        yield VllmTestbed(cluster, models, fork_server, cleanup)


@pytest.fixture(scope="session")
def dense_server(testbed: VllmTestbed) -> Iterator[VllmServer]:
    """Full attention."""
    with testbed.connector_server(
        "dense", "llama", SMALL_CHUNKS, max_num_batched_tokens=200, worker_extension_cls=_EXTENSION
    ) as server:
        testbed.reference("llama")
        yield server.wait_ready()


@pytest.fixture(scope="session")
def state_server(testbed: VllmTestbed) -> Iterator[VllmServer]:
    """Recurrent state."""
    with testbed.connector_server(
        "state", "qwen3_next", SMALL_CHUNKS, worker_extension_cls=_EXTENSION
    ) as server:
        testbed.reference("qwen3_next")
        yield server.wait_ready()


@pytest.fixture(scope="session")
def window_server(testbed: VllmTestbed) -> Iterator[VllmServer]:
    """Sliding windows, with staging buffers that cannot hold a long prompt."""
    options = SMALL_CHUNKS | {"staging_bytes": 16 * BLOCK_BYTES}
    with testbed.connector_server("window", "gemma3", options) as server:
        testbed.reference("gemma3")
        yield server.wait_ready()


@pytest.fixture
def engine(testbed: VllmTestbed, request: pytest.FixtureRequest) -> Iterator[VllmServer]:
    """The shared dense server, or another one if parametrized with "state" or "window".

    After each test, the server must have released every block, logged no exception and resumed caching.
    """
    server = request.getfixturevalue(f"{getattr(request, 'param', 'dense')}_server")
    testbed.wait_until_caching(server)
    testbed.evict(server)
    testbed.random.seed(f"body of {request.node.name}")
    log = LogMark(server)
    yield server
    testbed.wait_until_caching(server)
    assert_no_exception(log.read())
