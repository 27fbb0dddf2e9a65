"""Recurrent states are stored intact while the device's KV cache is full and vLLM reuses its blocks at once.

`test_chunks.py` overflows the device with attention blocks.
"""

import pytest

from bench.vllm.server import VllmServer
from tests.support.engine_testbed import assert_no_exception
from tests.support.vllm_overflow import verify_overflowing_chats
from tests.support.vllm_testbed import SMALL_CHUNKS, VllmTestbed


@pytest.mark.parametrize("engine", ["state"], indirect=True)
def test_recurrent_states_on_two_engines(testbed: VllmTestbed, engine: VllmServer) -> None:
    # Asynchronous scheduling frees blocks a step later, which would hide a store that holds them too briefly.
    with testbed.connector_server(
        "full-state", "qwen3_next", SMALL_CHUNKS, gateway=1, no_async_scheduling=True
    ) as writer:
        writer.wait_ready()
        verify_overflowing_chats(testbed, [writer, engine], testbed.reference_for(engine), chats=64)
        assert_no_exception(writer.read_log())
