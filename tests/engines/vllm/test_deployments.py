"""Engines on several nodes, in small containers, and beside other connectors."""

import json
import subprocess

import pytest

from akvcli.replay.workload import Request
from bench.vllm.ports import server_port
from bench.vllm.server import VllmServer, connector_config, offloading_config
from tests.support.engine_command import engine_command
from tests.support.engine_testbed import TIMEOUTS, assert_no_exception, assert_same_output
from tests.support.vllm_testbed import BLOCK, BLOCK_BYTES, VllmTestbed, can_replace_prompt

pytestmark = pytest.mark.nightly


@pytest.mark.root
def test_pipeline_on_two_nodes_restores_after_a_restart(testbed: VllmTestbed) -> None:
    flags = {
        "pipeline_parallel_size": 2,
        "nnodes": 2,
        "distributed_executor_backend": "mp",
        "master_port": server_port(),
        "environment": {"VLLM_PP_LAYER_PARTITION": "4,2"},
    }
    head, other = nodes = [
        testbed.connector_server(f"node{rank}", "gemma3", None, gateway=rank, shm_size="1g", **flags, **own)
        for rank, own in enumerate([{"node_rank": 0}, {"node_rank": 1, "headless": True}])
    ]
    prompt = testbed.tokens(1000)
    before = testbed.cluster.gateways[1].status().counters["hits"]
    with head, other:
        assert testbed.verify(head.wait_ready(), prompt).cached_tokens == 0
        head.wait_idle()
        for node in nodes:
            node.kill()
    with head, other:
        assert testbed.verify(head.wait_ready(), prompt).cached_tokens == 992
        assert head.metric("akv_load_failed_blocks_total") == 0
        assert testbed.cluster.gateways[1].status().counters["hits"] > before

        testbed.evict(head)
        with testbed.card_fault("retrieve error after=4 count=1"):
            testbed.verify(head, prompt)
        assert head.metric("akv_load_failed_blocks_total") > 0
        for node in nodes:
            node.kill()


def test_pipeline_stages_of_different_sizes_share_a_pool(testbed: VllmTestbed) -> None:
    partition = {"VLLM_PP_LAYER_PARTITION": "1,3"}
    with testbed.connector_server(
        "pp2", "gpt_oss", pipeline_parallel_size=2, environment=partition
    ) as server:
        assert "host pool" in server.wait_ready().read_log()
        prompt = testbed.tokens(1000)
        cold = server.complete(prompt)
        testbed.evict(server)
        warm = server.complete(prompt)
        assert (cold.cached_tokens, warm.cached_tokens) == (0, 992)
        assert_same_output(warm, cold, tolerance=0.05)  # It varies this much even without akv.


def test_mla_blocks_are_written_once_for_all_ranks(testbed: VllmTestbed) -> None:
    with testbed.connector_server("mla", "mla", tensor_parallel_size=2) as server:
        prompt = testbed.tokens(4 * BLOCK + 1)
        cold = server.wait_ready().complete(prompt)
        testbed.evict(server)
        warm = server.complete(prompt)
        assert (cold.cached_tokens, warm.cached_tokens) == (0, 4 * BLOCK)
        assert_same_output(warm, cold)
        size = 4 * BLOCK * 2 * 576 * 4  # 2 layers x 576 dimensions x float32.
        testbed.expect_metrics(server, store_bytes_total=size, load_bytes_total=size)
        predicted = testbed.predict(server, [Request(len(prompt), (range(len(prompt)),))] * 2, ranks=2)
        assert predicted == (warm.cached_tokens, {"store_bytes_total": size, "load_bytes_total": size})


def multi_connector(**options: object) -> dict[str, object]:
    handshake = {
        "kv_connector": "HandshakeConnector",
        "kv_connector_module_path": "tests.support.vllm_handshake",
        "kv_role": "kv_both",
    }
    children = [handshake, offloading_config(64 * BLOCK_BYTES), connector_config(**TIMEOUTS, **options)]
    return {
        "kv_connector": "MultiConnector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"connectors": children},
    }


def test_only_child_of_a_multi_connector(testbed: VllmTestbed) -> None:
    config = {
        "kv_connector": "MultiConnector",
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": {"connectors": [connector_config(**TIMEOUTS)]},
    }
    with testbed.server("only-child", kv_transfer_config=config, chat_template="{{ '<7>' }}") as server:
        testbed.wait_until_caching(server.wait_ready())
        testbed.expect_metrics(server, load_bytes_total=2 * BLOCK_BYTES)
        assert server.metric("akv_offload_load_bytes_total") > 0
        assert not can_replace_prompt(server)


@pytest.mark.root
def test_beside_other_connectors_with_dockers_default_shm(testbed: VllmTestbed, engine: VllmServer) -> None:
    events = f"ipc://{testbed.cluster.directory}/events"
    server = testbed.server(
        "multi",
        kv_transfer_config=multi_connector(cpu_bytes_to_use=16 * BLOCK_BYTES),
        kv_events_config={"enable_kv_cache_events": True, "publisher": "zmq", "endpoint": events},
        shm_size="64m",
    )
    prompt = testbed.stored_prompt(engine)
    subscribe = engine_command("tests.support.vllm_events", events)
    with server, subprocess.Popen(subscribe, stdout=subprocess.PIPE) as subscriber:
        try:
            assert testbed.verify(server.wait_ready(), prompt).cached_tokens == 10 * BLOCK
            assert "handshake of the other connector" in server.read_log()
            testbed.evict(server)
            with testbed.card_fault("retrieve error after=2"):
                testbed.verify(server, prompt)
            testbed.expect_metrics(server, load_failed_blocks_total=8)
            assert server.metric("kv_offload_store_bytes_total") > 0

            # Without a policy to recompute, the connector uses a pool although it is too small for this.
            long_prompt = testbed.stored_prompt(engine, blocks=30)
            assert testbed.verify(server, long_prompt).cached_tokens == 16 * BLOCK

            # A subscriber misses what is published before it has connected.
            stored = [p[at : at + BLOCK] for p in (prompt, long_prompt) for at in range(0, len(p), BLOCK)]

            def announced() -> bool:
                stored.append(testbed.stored_prompt(server, blocks=1)[:BLOCK])
                return subscriber.poll() is not None

            testbed.cluster.wait_until(announced, "an event for a stored block")
            assert json.loads(subscriber.communicate()[0]) in stored
        finally:
            subscriber.kill()
    assert_no_exception(server.read_log())
