"""Tenants of a real vLLM server, and the ways in which a request opts out of the cache."""

from contextlib import ExitStack
from pathlib import Path
from typing import Any

from akv.cli.local import LocalCluster
from bench.vllm.server import VllmServer
from tests.support.engine_prompts import wait_until_caching
from tests.support.engine_tenants import CARD_BYTES, TENANTS, assert_no_secret, check_tenants
from tests.support.engine_testbed import GATEWAY_SETTINGS, assert_no_exception
from tests.support.fork_server import ForkServer
from tests.support.vllm_testbed import BLOCK, VllmTestbed


def test_tenants_have_their_own_share_figures_and_clears(fork_server: ForkServer, models: Path) -> None:
    with LocalCluster(cards=[CARD_BYTES], settings=GATEWAY_SETTINGS) as cluster, ExitStack() as cleanup:
        testbed = VllmTestbed(cluster, models, fork_server, cleanup)
        with testbed.connector_server("tenants", options={"tenants": TENANTS}) as server:
            wait_until_caching(testbed, server.wait_ready())
            check_tenants(testbed, server, lambda: server.metric("prompt_tokens_total"))
            assert_no_secret(cluster, server.read_log(), server.metrics())
            assert_no_exception(server.read_log())


def test_every_form_of_opting_out_passes_the_api(testbed: VllmTestbed, engine: VllmServer) -> None:
    forms: list[dict[str, Any]] = [
        *({"kv_transfer_params": {"max_offload_tokens": value}} for value in (0, "0", 0.0, False)),
        {"vllm_xargs": {"max_offload_tokens": 0}},
    ]
    prompt = testbed.tokens(10 * BLOCK + 5)
    for fields in [*forms, {}]:
        assert testbed.verify(engine, prompt, **fields).cached_tokens == 0
        testbed.evict(engine)
    assert testbed.verify(engine, prompt).cached_tokens == 10 * BLOCK
