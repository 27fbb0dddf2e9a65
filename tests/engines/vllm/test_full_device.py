"""Blocks are stored intact while the device's KV cache is full and vLLM reuses them at once."""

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
@pytest.mark.parametrize("host_bytes", [0, 2 << 20], ids=["pool", "staged"])
def test_recurrent_states_on_two_engines(testbed: VllmTestbed, engine: VllmServer, host_bytes: int) -> None:
    # The CPU model runner writes to a reused block before it flushes the stores that read it. Asynchronous
    # scheduling hides that, because it frees blocks a step later, and a copy on CPU is finished by then.
    writer = testbed.connector_server(
        f"full-state-{host_bytes}",
        "qwen3_next",
        {"cpu_bytes_to_use": host_bytes},
        gateway=1,
        no_async_scheduling=True,
    )
    with writer:
        assert ("staging buffer" in writer.wait_ready().read_log()) == bool(host_bytes)
        verify_overflowing_chats(testbed, [writer, engine], testbed.reference_for(engine), chats=64)
        assert_no_exception(writer.read_log())
