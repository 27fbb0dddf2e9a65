"""Blocks are stored intact while the device's KV cache is full and vLLM reuses them at once.

The CPU model runner writes to a reused block before it flushes the stores that read it, so these tests fail
without the connector's guard.
"""

import pytest

from bench.vllm.server import VllmServer
from tests.support.engine_testbed import assert_no_exception
from tests.support.vllm_overflow import verify_overflowing_chats
from tests.support.vllm_testbed import VllmTestbed


@pytest.mark.parametrize("engine", ["dense", "window"], indirect=True)
def test_attention_blocks(testbed: VllmTestbed, engine: VllmServer) -> None:
    verify_overflowing_chats(testbed, [engine], testbed.reference_for(engine), chats=32)


def test_mla_blocks(testbed: VllmTestbed) -> None:
    with testbed.connector_server("full-mla", "mla", max_model_len=576) as server:
        verify_overflowing_chats(testbed, [server.wait_ready()], reference=server, chats=16)
        assert_no_exception(server.read_log())


@pytest.mark.parametrize("engine", ["state"], indirect=True)
def test_recurrent_states_on_two_engines(testbed: VllmTestbed, engine: VllmServer) -> None:
    with testbed.connector_server(
        "full-state", "qwen3_next", {"cpu_bytes_to_use": 2 << 20}, gateway=1
    ) as other:
        assert "staging buffer" in other.wait_ready().read_log()
        for engines in ([engine, other], [other, engine]):
            verify_overflowing_chats(testbed, engines, testbed.reference_for(engine), chats=64)
        assert_no_exception(other.read_log())
