"""A store that waits for its card holds only host pages, so SGLang serves random prompts without waiting."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from akv.cli.local import LocalCluster
from tests.support.engine_testbed import GATEWAY_SETTINGS, EngineTestbed
from tests.support.fork_server import ForkServer
from tests.support.sglang_server import CACHE_FLAGS, SglangServer

# The prompts are three times as large as the host pool. The device holds six requests.
REQUESTS = 40
PROMPT_TOKENS = 300
REPLY_TOKENS = 20
MIN_AVERAGE_BATCH = 4
IO_TIMEOUT = 600  # No timeout ends the stores, so a request that waited for one would not complete.


@pytest.fixture
def testbed(tmp_path: Path) -> Iterator[EngineTestbed]:
    with LocalCluster(cards=1, settings=GATEWAY_SETTINGS | {"io_timeout_ms": 1000 * IO_TIMEOUT}) as cluster:
        yield EngineTestbed(cluster, tmp_path)


@pytest.mark.parametrize("mode", ["cache", "buffer_only"])
def test_hung_card_delays_no_request(
    testbed: EngineTestbed, fork_server: ForkServer, models: Path, mode: str
) -> None:
    *flags, backend = CACHE_FLAGS
    flags.append(json.dumps(json.loads(backend) | {"io_timeout": IO_TIMEOUT}))
    flags.append(f"--hicache-host-memory-mode={mode}")
    with SglangServer(testbed, fork_server, models / "llama", *flags) as server:
        server.wait_ready().wait_for_keys()
        with testbed.card_fault("store hang"):
            server.complete_batch([testbed.tokens(PROMPT_TOKENS) for _ in range(REQUESTS)], REPLY_TOKENS)
            testbed.wait_for_fault()
            assert server.metric("akv_store_failed_blocks_total") == 0
            assert server.metric("num_retracted_requests_total") == 0
            assert server.metric("realtime_tokens_total") <= REQUESTS * (PROMPT_TOKENS + REPLY_TOKENS)
            assert 0 < server.metric("cuda_graph_passes_total") <= REQUESTS * REPLY_TOKENS / MIN_AVERAGE_BATCH
