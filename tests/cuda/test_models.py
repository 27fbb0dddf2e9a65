"""The life of a production model on vLLM's CUDA build, with the default sizes of vLLM and of akv.

The null GPU computes no values, so these tests check start-up, hits and GPU memory, and never an output.
"""

from __future__ import annotations

import json
import random
import re
from collections.abc import Callable
from pathlib import Path

import pytest
from akv_client.connector_options import VLLM_STAGING_BYTES

from akv.cli.local.process import wait_until
from bench.akv_server import NO_MEMORY_TIER, AkvServer
from tests.support.akv_command import verify_report
from tests.support.engine_testbed import assert_no_exception
from tests.support.null_gpu.counters import DEVICE_BYTES, Counters
from tests.support.null_gpu.models import MODELS, write_checkpoint
from tests.support.null_gpu.server import NullGpuServer

# A prompt ends a few tokens after a chunk, because vLLM always computes the last token.
_PROMPT_TOKENS = 2048 + 5
# The null GPU prefills in almost no time, so akv would rightly choose to recompute most hits.
_ALWAYS_LOAD = ["always_load=true"]
# A busy machine may lose any single hit at default timeouts. One of several prompts must restore.
_STORED_PROMPTS = 3
# vLLM's defaults for `max_num_batched_tokens` and `max_num_seqs` on an H100.
_STEP_TOKENS = 8192
_STEP_REQUESTS = 1024
_MAX_COPY_BYTES = 32 << 20
_REPORT_TIMEOUT = 120.0
_FAULTS = r" ERROR |akv:? .*failed$|akv: cannot pin|akv: this engine (hashes|shares no)|null GPU: violation"


def new_prompt(tokens: int) -> list[int]:
    return random.choices(range(100, 30_000), k=tokens)


def cached_tokens(server: NullGpuServer, prompt: list[int]) -> int:
    return server.complete(prompt, max_tokens=2).cached_tokens


def store_prompts(server: NullGpuServer) -> list[list[int]]:
    prompts = [new_prompt(_PROMPT_TOKENS) for _ in range(_STORED_PROMPTS)]
    for prompt in prompts:
        assert cached_tokens(server, prompt) == 0
        server.wait_idle()
    assert_all_bytes_were_staged(server, "store_bytes", lambda gpu: gpu.staged_bytes_to_host)
    return prompts


def restore_a_prompt(server: NullGpuServer, prompts: list[list[int]], expected_tokens: int) -> None:
    assert any(cached_tokens(server, prompt) == expected_tokens for prompt in prompts)
    assert all(gpu.staged_bytes_to_device > 0 for gpu in server.gpus())
    assert_all_bytes_were_staged(server, "load_bytes", lambda gpu: gpu.staged_bytes_to_device)


def assert_all_bytes_were_staged(
    server: NullGpuServer, metric: str, staged: Callable[[Counters], int]
) -> None:
    """Check that copies of registered memory account for exactly the bytes that the cards moved."""

    def counts_agree() -> bool:
        cached_tokens(server, new_prompt(1))  # The workers report their statistics with a step.
        return server.metric(f"akv_{metric}_total") == sum(map(staged, server.gpus())) > 0

    wait_until(counts_agree, f"the GPUs' copies to equal {metric}", _REPORT_TIMEOUT, [server], every=1)


def assert_reads_were_local(server: NullGpuServer, gateway: Path) -> None:
    """Check that every loaded byte came from memory or from a local read, if this host allows local reads."""
    status_file = gateway.with_name("status.prom")
    if not re.search(r'_local_reads\{.*state="on"', status_file.read_text()):
        return
    loaded_bytes = server.metric("akv_load_bytes_total")

    def local_bytes() -> float:
        counter = r"(?m)^\w+_(?:local|memory)_read_bytes_total(?:\{.*\})? (\S+)"
        return sum(map(float, re.findall(counter, status_file.read_text())))

    wait_until(lambda: local_bytes() >= loaded_bytes, "local reads of all bytes", _REPORT_TIMEOUT, [server])


def reach_the_peak_of_activations(server: NullGpuServer) -> None:
    """Run a step with the most tokens that vLLM allows, and steps that sample for the most requests."""
    cached_tokens(server, new_prompt(_STEP_TOKENS + 1))
    prompts = [new_prompt(8) for _ in range(_STEP_REQUESTS)]
    server.post("/v1/completions", {"prompt": prompts, "max_tokens": 4, "top_p": 0.95, "ignore_eos": True})


def assert_healthy(
    server: NullGpuServer, gpu_count: int, page_sizes: int = 1, copies_per_batch: int = 1
) -> None:
    assert_no_exception(server.read_log(), _FAULTS)
    gpus = server.gpus()
    # A context in another process, or on another rank's GPU, would take memory that vLLM has not left free.
    assert [gpu.device_mask for gpu in gpus] == [1 << index for index in range(gpu_count)]
    for gpu in gpus:
        assert gpu.captured_graphs > 0
        assert gpu.violations == 0
        # Ranks that divide their loads fit their buffers to the values, which may leave a remainder.
        remainder = _MAX_COPY_BYTES if gpu.broadcast_bytes else 0
        assert VLLM_STAGING_BYTES - remainder <= gpu.registered_bytes <= VLLM_STAGING_BYTES
        assert gpu.largest_staged_copy <= _MAX_COPY_BYTES
        # One kernel serves all pages of a size. The first kernels of the stores precede their first copy.
        batches = gpu.staged_copies / copies_per_batch
        assert batches - 1 <= gpu.staging_stream_kernels / page_sizes <= batches


def assert_verify_describes_the_gpus(server: NullGpuServer, gpu_count: int, chunk_tokens: int) -> None:
    # The context is short, because the KV of every test prompt takes real memory of this host.
    report = verify_report(server.url, max_context=2 * chunk_tokens + 200)["servers"][0]
    assert report["engine"]["parallel_sizes"]["tensor"] == gpu_count
    for worker, gpu in zip(report["workers"], server.gpus(), strict=True):
        assert worker["gpu"] == "NVIDIA H100 80GB HBM3"
        assert worker["driver"] == "580.0"
        assert worker["releases"]["cuda"] == "13.0"
        assert worker["pinned_bytes"] == gpu.registered_bytes
        assert worker["total_gpu_bytes"] == DEVICE_BYTES
        assert worker["free_gpu_bytes"] == pytest.approx(gpu.free_bytes, abs=32 << 20)


@pytest.mark.parametrize(
    ("model", "gpu_count", "chunk_tokens"),
    [
        ("llama-8b", 1, 128),
        ("llama-70b", 8, 256),
        ("deepseek-v3", 2, 256),
        ("gpt-oss-120b", 1, 256),
        ("qwen3-next-80b", 4, 320),  # vLLM enlarges the blocks to the size of a recurrent state.
    ],
)
def test_store_restart_restore_and_burst(
    gateway: Path, tmp_path: Path, model: str, gpu_count: int, chunk_tokens: int
) -> None:
    checkpoint = write_checkpoint(model, tmp_path)
    flags = [f"--tensor-parallel-size={gpu_count}"]
    if model == "deepseek-v3":
        # With 32 splits, a step of 512 tokens takes 2 GiB that vLLM has not measured. Depending on the
        # fragmentation after the burst, vLLM then runs out of memory, also without akv.
        flags.append("--attention-config.flash_attn_max_num_splits_for_cuda_graph=8")
    with NullGpuServer(checkpoint, gateway, tmp_path, *flags, options=_ALWAYS_LOAD) as server:
        server.wait_ready()
        prompts = store_prompts(server)
        assert_healthy(server, gpu_count)

        server.stop()
        server.start()
        server.wait_ready()
        restore_a_prompt(server, prompts, _PROMPT_TOKENS // chunk_tokens * chunk_tokens)
        assert_reads_were_local(server, gateway)

        reach_the_peak_of_activations(server)
        assert_verify_describes_the_gpus(server, gpu_count, chunk_tokens)
        assert_healthy(server, gpu_count)


@pytest.mark.parametrize(
    ("model", "gpu_count", "flags", "layer_bytes"),
    [
        # A token has 656 bytes of latents and scales, and 132 bytes in the indexer's cache.
        ("deepseek-v3.2", 2, ["--kv-cache-dtype=fp8", "--enable-expert-parallel"], [656, 132]),
        ("kimi-k2-int4", 1, [], [2 * 576]),
    ],
)
@pytest.mark.no_memory_tier
def test_every_cache_of_a_quantized_model_is_stored_once_and_restored(
    gateway: Path, tmp_path: Path, model: str, gpu_count: int, flags: list[str], layer_bytes: list[int]
) -> None:
    checkpoint = write_checkpoint(model, tmp_path)
    sizes = (f"--tensor-parallel-size={gpu_count}", "--max-num-seqs=8")
    tokens = _PROMPT_TOKENS - 5
    prompt_bytes = tokens * MODELS[model]["num_hidden_layers"] * sum(layer_bytes)
    with NullGpuServer(checkpoint, gateway, tmp_path, *sizes, *flags, options=_ALWAYS_LOAD) as server:
        prompts = store_prompts(server.wait_ready())
        assert server.metric("akv_store_bytes_total") == len(prompts) * prompt_bytes

        server.stop()
        server.start()
        restore_a_prompt(server.wait_ready(), prompts, tokens)
        assert sum(gpu.staged_bytes_to_device for gpu in server.gpus()) >= prompt_bytes
        assert_reads_were_local(server, gateway)
        values = tokens // 256 // gpu_count  # Each rank loads its share in one batch.
        is_padded = prompt_bytes // tokens * 256 % 4096 != 0
        assert_healthy(server, gpu_count, len(layer_bytes), copies_per_batch=values if is_padded else 1)


def test_mla_is_stored_and_read_once_beside_a_sharded_draft(gateway: Path, tmp_path: Path) -> None:
    draft = {
        "method": "eagle3",
        "model": str(write_checkpoint("eagle3-for-deepseek", tmp_path)),
        "num_speculative_tokens": 1,
        "draft_load_config": {"load_format": "dummy"},
    }
    flags = ("--tensor-parallel-size=2", "--max-num-seqs=4", f"--speculative-config={json.dumps(draft)}")
    options = [*_ALWAYS_LOAD, "lookup_timeout=60", "io_timeout=60"]  # The byte counts must be exact.
    tokens = _PROMPT_TOKENS - 5
    latent_bytes = tokens * MODELS["deepseek-dense"]["num_hidden_layers"] * 2 * 576
    draft_bytes = tokens * 2 * 2 * 128  # Each rank has one head.
    prompt = new_prompt(_PROMPT_TOKENS)
    checkpoint = write_checkpoint("deepseek-dense", tmp_path)
    with NullGpuServer(checkpoint, gateway, tmp_path, *flags, options=options) as server:
        server.wait_ready().complete(prompt, max_tokens=1)
        server.drop_local_cache()
        assert server.complete(prompt, max_tokens=1).cached_tokens == tokens
        gpus = server.gpus()
        assert [gpu.staged_bytes_to_host for gpu in gpus] == [latent_bytes + draft_bytes, draft_bytes]
        assert [gpu.staged_bytes_to_device for gpu in gpus] == [latent_bytes // 2 + draft_bytes] * 2
        assert_no_exception(server.read_log(), _FAULTS)


def test_eight_ranks_of_mla_read_each_byte_once(gateway: Path, tmp_path: Path) -> None:
    checkpoint = write_checkpoint("deepseek-v3", tmp_path)
    flags = ("--tensor-parallel-size=8", "--max-num-seqs=8")
    options = [*_ALWAYS_LOAD, "lookup_timeout=60", "io_timeout=60"]  # The byte counts must be exact.
    tokens = 16384
    prompt_bytes = tokens * MODELS["deepseek-v3"]["num_hidden_layers"] * 2 * 576
    prompt = new_prompt(tokens + 5)
    with NullGpuServer(checkpoint, gateway, tmp_path, *flags, options=options) as server:
        assert cached_tokens(server.wait_ready(), prompt) == 0
        server.drop_local_cache()
        earlier = server.gpus()
        restore_a_prompt(server, [prompt], tokens)
        for before, after in zip(earlier, server.gpus(), strict=True):
            assert after.staged_bytes_to_device == prompt_bytes // 8
            assert after.broadcast_bytes - before.broadcast_bytes == prompt_bytes
            # PyTorch reserves one small segment for the indices on the copier's stream.
            assert after.used_bytes - before.used_bytes <= 2 << 20
        assert_healthy(server, gpu_count=8)


def test_each_rank_of_decode_context_parallelism_restores_its_tokens(gateway: Path, tmp_path: Path) -> None:
    checkpoint = write_checkpoint("kimi-k2-int4", tmp_path)
    sizes = ("--tensor-parallel-size=2", "--decode-context-parallel-size=2", "--max-num-seqs=8")
    tokens = _PROMPT_TOKENS - 5
    prompt_bytes = tokens * MODELS["kimi-k2-int4"]["num_hidden_layers"] * 2 * 576
    with NullGpuServer(checkpoint, gateway, tmp_path, *sizes, options=_ALWAYS_LOAD) as server:
        prompts = store_prompts(server.wait_ready())
        assert [gpu.staged_bytes_to_host for gpu in server.gpus()] == [len(prompts) * prompt_bytes // 2] * 2
        server.drop_local_cache()
        restore_a_prompt(server, prompts, tokens)
        assert_healthy(server, gpu_count=2)


def test_verify_tests_the_lengths_that_fit_the_cache(short_path: Path, tmp_path: Path) -> None:
    checkpoint = write_checkpoint("llama-8b", tmp_path)
    with (
        AkvServer(short_path / "akv", "--capacity=256M", NO_MEMORY_TIER) as akv,
        NullGpuServer(checkpoint, akv.paths.gateway_socket, tmp_path, "--max-num-seqs=8") as server,
    ):
        akv.wait_ready()
        server.wait_ready()
        report = verify_report(server.url, max_context=1 << 30)
    assert report["checks"]["source"]["status"] == "passed"
    token_bytes = 128 << 10
    assert report["prompts"][-1]["tokens"] * token_bytes > report["left_out"]["card_bytes"] / 3
    assert report["left_out"]["needed_bytes"] == 2 * report["left_out"]["lengths"][-1] * token_bytes
