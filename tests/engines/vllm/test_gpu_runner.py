"""vLLM's GPU model runner in Triton's interpreter gives the same output with akv as without a cache."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from uuid import uuid4

import pytest

from bench.vllm.server import ENGINE_PYTHON, VllmServer, connector_config
from tests.support.engine_testbed import TIMEOUTS, assert_no_exception, assert_same_output
from tests.support.paths import REPO_ROOT
from tests.support.vllm_overflow import KERNEL_CHUNK, verify_overflowing_chats
from tests.support.vllm_testbed import BLOCK, CHECKPOINT_INTERVAL, VllmTestbed

pytestmark = pytest.mark.gpu_runner

TRITON = ENGINE_PYTHON.parents[1] / "triton"
GPU_RUNNER: dict[str, Any] = {
    "environment": {
        "PYTHONPATH": f"{TRITON}:{REPO_ROOT}",
        "TRITON_INTERPRET": 1,
        "VLLM_CPU_SIM_MULTI_NUMA": 0,  # Unless it is set, each data parallel rank needs its own NUMA node.
    },
    "forked": False,
    "kernel_config": {"enable_jit_warmup": False},
    "max_num_seqs": 32,
}
MTP: dict[str, Any] = {
    "speculative_config": {
        "method": "mtp",
        "num_speculative_tokens": 2,
        "draft_sample_method": "probabilistic",
    },
    "block_size": KERNEL_CHUNK,
}


@contextmanager
def start_engine(
    testbed: VllmTestbed, name: str, model: str, host_bytes: int = 0, **flags: Any
) -> Iterator[VllmServer]:
    config = connector_config(
        **TIMEOUTS, checkpoint_interval=CHECKPOINT_INTERVAL, cpu_bytes_to_use=host_bytes
    )
    config["kv_connector_module_path"] = "tests.support.vllm_gpu_runner"
    with testbed.server(name, model, kv_transfer_config=config, **GPU_RUNNER, **flags) as server:
        assert ("staging buffer" in server.wait_ready().read_log()) == bool(host_bytes)
        yield server
        assert_no_exception(server.read_log())


@pytest.fixture(scope="module")
def mtp_reference(testbed: VllmTestbed) -> Iterator[VllmServer]:
    with testbed.server("reference-mtp", "mtp/qwen3_next", **GPU_RUNNER, **MTP) as server:
        yield server.wait_ready()


@pytest.mark.parametrize("host_bytes", [0, 4 << 20], ids=["pool", "staged"])
def test_chat_with_mtp(testbed: VllmTestbed, mtp_reference: VllmServer, host_bytes: int) -> None:
    chat = testbed.tokens(5 * KERNEL_CHUNK + 5)
    stored_tokens = 0
    with start_engine(testbed, f"mtp-{host_bytes}", "mtp/qwen3_next", host_bytes, **MTP) as server:
        # A sampled reply depends on the drafts, and so on the restored KV of the MTP layer.
        for seed, temperature in enumerate((1, 1, 0, 2)):
            fields: dict[str, Any] = {"max_tokens": 12, "seed": seed, "temperature": temperature}
            reply = server.complete(chat, **fields)
            assert_same_output(reply, mtp_reference.complete(chat, cache_salt=uuid4().hex, **fields))
            assert reply.cached_tokens == stored_tokens
            testbed.evict(server)
            stored_tokens = len(chat) - 5
            chat += reply.token_ids + testbed.tokens(KERNEL_CHUNK - len(reply.token_ids))
        assert server.metric("spec_decode_num_accepted_tokens_total") > 0


def test_data_parallel_ranks_share_a_sampled_chat(testbed: VllmTestbed) -> None:
    chat = testbed.tokens(5 * BLOCK + 28)
    stored_tokens = 0
    with (
        testbed.server("reference-sampling", **GPU_RUNNER) as reference,
        start_engine(testbed, "dp2", "llama", data_parallel_size=2, api_server_count=1) as server,
    ):
        reference.wait_ready()
        for turn in range(4):
            fields: dict[str, Any] = {"seed": turn, "temperature": 1}
            reply = server.complete(chat, headers={"X-data-parallel-rank": str(turn % 2)}, **fields)
            assert_same_output(reply, reference.complete(chat, cache_salt=uuid4().hex, **fields))
            assert reply.token_ids != reference.complete(chat).token_ids
            assert reply.cached_tokens == stored_tokens
            server.wait_idle()
            chat += reply.token_ids
            stored_tokens = len(chat) // BLOCK * BLOCK
            chat += testbed.tokens(2 * BLOCK - len(reply.token_ids))
        for rank in ("0", "1"):
            assert server.metric("akv_load_bytes_total", engine=rank) > 0


def test_full_device_needs_no_guard(testbed: VllmTestbed) -> None:
    # Asynchronous scheduling would hide a late flush; see test_full_device.py.
    with start_engine(testbed, "unguarded", "qwen3_next", no_async_scheduling=True) as server:
        verify_overflowing_chats(testbed, [server], testbed.reference_for(server), chats=32)
