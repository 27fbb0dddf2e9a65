"""Disaggregated prefill over real NIXL, with akv beside NIXL in both engines."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from bench.vllm.ports import HOST, server_port
from bench.vllm.server import VllmServer, connector_config
from tests.support.engine_testbed import TIMEOUTS, assert_no_exception, assert_same_output
from tests.support.vllm_requests import FOR_PREFILL
from tests.support.vllm_testbed import CHUNK, RELEASES, VllmTestbed, multi_connector, run_testbed

NIXL = {"kv_connector": "NixlConnector", "kv_role": "kv_both", "kv_buffer_device": "cpu"}


@pytest.fixture(scope="module", params=["0.26.0", "0.31.0", "newest"])
def testbed(request: pytest.FixtureRequest, models: Path) -> Iterator[VllmTestbed]:
    release = [] if request.param == "newest" else [RELEASES / request.param]
    with run_testbed(models, RELEASES.with_name("nixl"), *release) as testbed:
        yield testbed


def engine(testbed: VllmTestbed, role: str, **flags: Any) -> VllmServer:
    """Return a server with a namespace of its own, as if each engine had a node with `akv serve`."""
    name = f"{role}-{uuid4().hex[:8]}"
    environment = {
        "UCX_NET_DEVICES": "lo",
        "UCX_TLS": "self,tcp",
        "VLLM_NIXL_SIDE_CHANNEL_HOST": HOST,
        "VLLM_NIXL_SIDE_CHANNEL_PORT": server_port(),
    }
    config = multi_connector(NIXL, connector_config(**TIMEOUTS, namespace=name))
    return testbed.server(name, environment=environment, kv_transfer_config=config, **flags)


def disaggregate(
    testbed: VllmTestbed, prefill: VllmServer, decode: VllmServer, prompt: list[int], **params: object
) -> int:
    """Route a request through both engines, check its output, and return the prefill's cached tokens."""
    body = {"prompt": prompt, "max_tokens": 1, "kv_transfer_params": FOR_PREFILL | params}
    reply = json.loads(prefill.post("/v1/completions", body))
    received = decode.metric("nixl_bytes_transferred_sum")
    completion = decode.complete(prompt, kv_transfer_params=reply["kv_transfer_params"])
    assert_same_output(completion, testbed.uncached(decode, prompt))
    testbed.cluster.wait_until(
        lambda: decode.metric("nixl_bytes_transferred_sum") > received, "NIXL's metric"
    )
    return int((reply["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0))


@pytest.mark.no_memory_tier
def test_prefill_caches_and_decoder_stores_nothing(testbed: VllmTestbed) -> None:
    with engine(testbed, "prefill") as prefill, engine(testbed, "decode") as decode:
        prefill.wait_ready()
        decode.wait_ready()
        chat = testbed.tokens(CHUNK + 5)
        assert disaggregate(testbed, prefill, decode, chat, unknown_to_akv=1) == 0
        testbed.evict(decode)
        for turn in range(3):
            assert disaggregate(testbed, prefill, decode, chat) == turn * CHUNK
            testbed.evict(prefill)
            chat += testbed.tokens(CHUNK)
        del chat[-CHUNK:]

        testbed.evict(decode)
        with testbed.card_fault("retrieve corrupt count=1"):
            disaggregate(testbed, prefill, decode, chat)
            assert testbed.affected_cards()

        # An ordinary request meets NIXL's blocks in the decoder's prefix cache.
        assert testbed.verify(decode, chat).cached_tokens == 3 * CHUNK
        testbed.evict(decode)
        assert testbed.verify(decode, chat).cached_tokens == 0
        assert decode.metric("akv_store_bytes_total") == 0
        assert_no_exception(prefill.read_log() + decode.read_log())


# The CPU model runner of 0.31 cannot run a pipeline eagerly, even without a connector.
@pytest.mark.parametrize("testbed", ["0.26.0"], indirect=True)
def test_pipeline_beside_nixl_restores(testbed: VllmTestbed) -> None:
    with engine(testbed, "pipeline", pipeline_parallel_size=2) as server:
        prompt = testbed.stored_prompt(server.wait_ready(), blocks=16)
        assert testbed.verify(server, prompt).cached_tokens == 2 * CHUNK
