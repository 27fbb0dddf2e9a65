"""Recurrent states are stored intact while the GPU model runner reuses the blocks of a full device."""

from tests.support.vllm_gpu_runner import start_engine
from tests.support.vllm_overflow import verify_overflowing_chats
from tests.support.vllm_testbed import SMALL_CHUNKS, VllmTestbed


def test_full_device(testbed: VllmTestbed) -> None:
    # Asynchronous scheduling would hide a block that is freed too early; see ../vllm/test_full_device.py.
    with start_engine(
        testbed, "full-gpu-runner", "qwen3_next", SMALL_CHUNKS, no_async_scheduling=True
    ) as server:
        verify_overflowing_chats(testbed, [server], testbed.reference_for(server), chats=32)
