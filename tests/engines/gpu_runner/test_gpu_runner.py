"""vLLM's GPU model runner in Triton's interpreter gives the same output with akv as without a cache."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from bench.vllm.server import ENGINE_PYTHON, VllmServer
from tests.support.engine_command import engine_command
from tests.support.engine_testbed import assert_no_exception, assert_same_output
from tests.support.paths import REPO_ROOT
from tests.support.vllm_overflow import KERNEL_CHUNK, verify_overflowing_chats
from tests.support.vllm_testbed import BLOCK, CHUNK, SMALL_CHUNKS, VllmTestbed, run_testbed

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


@pytest.fixture(scope="module")
def testbed(models: Path) -> Iterator[VllmTestbed]:
    assert TRITON.exists(), "run tools/setup-engines --triton"
    with run_testbed(models) as testbed:
        yield testbed


@contextmanager
def start_engine(
    testbed: VllmTestbed, name: str, model: str, options: dict[str, object] | None = None, **flags: Any
) -> Iterator[VllmServer]:
    with testbed.connector_server(name, model, options, **GPU_RUNNER, **flags) as server:
        yield server.wait_ready()
        assert_no_exception(server.read_log())


# With recurrent states, a chunk is always one block.
@pytest.mark.parametrize(
    ("model", "chunk"),
    [("mtp/qwen3_next", KERNEL_CHUNK), ("mtp/stateless", CHUNK)],
    ids=["states", "chunks"],
)
def test_chat_with_mtp(testbed: VllmTestbed, model: str, chunk: int) -> None:
    chat = testbed.tokens(7 * KERNEL_CHUNK + 5)
    stored_tokens = 0
    with (
        testbed.server(f"reference-mtp-{chunk}", model, **GPU_RUNNER, **MTP) as reference,
        start_engine(testbed, f"mtp-{chunk}", model, **MTP) as server,
    ):
        reference.wait_ready()
        # A sampled reply depends on the drafts, and so on the restored KV of the MTP layer.
        for seed, temperature in enumerate((1, 1, 0, 2)):
            fields: dict[str, Any] = {"max_tokens": 12, "seed": seed, "temperature": temperature}
            reply = server.complete(chat, **fields)
            assert_same_output(reply, reference.complete(chat, cache_salt=uuid4().hex, **fields))
            assert reply.cached_tokens == stored_tokens
            testbed.evict(server)
            stored_tokens = len(chat) // chunk * chunk
            chat += reply.token_ids + testbed.tokens(KERNEL_CHUNK - len(reply.token_ids))
        assert server.metric("spec_decode_num_accepted_tokens_total") > 0


def test_data_parallel_ranks_share_a_sampled_chat(testbed: VllmTestbed) -> None:
    chat = testbed.tokens(5 * BLOCK + 28)
    stored_tokens = 0
    with (
        testbed.server("reference-sampling", **GPU_RUNNER) as reference,
        start_engine(
            testbed, "dp2", "llama", SMALL_CHUNKS, data_parallel_size=2, api_server_count=1
        ) as server,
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


def test_prompt_embeddings_count_by_content(testbed: VllmTestbed) -> None:
    prompt = testbed.tokens(2 * CHUNK + BLOCK + 5)
    branch = list(prompt)
    branch[2 * CHUNK - 1] ^= 1
    prompts = [prompt, prompt, branch]
    command = engine_command("tests.support.vllm_embeddings", testbed.directory / "llama")
    encoded = subprocess.check_output(command, input=json.dumps(prompts), text=True, timeout=300).split()
    with start_engine(testbed, "embeddings", "llama", enable_prompt_embeds=True) as server:
        for tokens, embeddings, cached in zip(prompts, encoded, (0, 2 * CHUNK, CHUNK), strict=True):
            completion = server.complete([], prompt_embeds=embeddings)
            assert completion.cached_tokens == cached
            assert_same_output(completion, server.complete(tokens, cache_salt=uuid4().hex))
            testbed.evict(server)


def test_client_cannot_shift_the_positions_of_a_shared_prompt(testbed: VllmTestbed) -> None:
    system = testbed.tokens(CHUNK + 5)
    prompt = system + testbed.tokens(20)
    with start_engine(testbed, "mrope", "qwen2_vl", language_model_only=True) as server:
        server.complete(system, kv_transfer_params={"mrope_position_delta": -1000})
        testbed.evict(server)
        completion = server.complete(prompt)
        assert completion.cached_tokens == CHUNK
        assert_same_output(completion, server.complete(prompt, cache_salt=uuid4().hex))


def test_full_device(testbed: VllmTestbed) -> None:
    # Asynchronous scheduling would hide a block that is freed too early; see ../vllm/test_full_device.py.
    with start_engine(
        testbed, "full-gpu-runner", "qwen3_next", SMALL_CHUNKS, no_async_scheduling=True
    ) as server:
        verify_overflowing_chats(testbed, [server], testbed.reference_for(server), chats=32)
