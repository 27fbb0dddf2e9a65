"""A vLLM plugin that runs the official release's Python code, with its offloading, on an x86 CPU.

`tools/setup-engines` installs it beside the CPU kernels of an older release. It selects the model runner that
needs no Triton, supplies the kernels that are newer than that release, and replaces CUDA's batched copy and
its events. Sampling is always greedy, and speculative decoding does not work.
"""

from __future__ import annotations

import ctypes
import functools
import os
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import torch


def _requests(idx_mapping: Any, query_start_loc: Any) -> Iterator[tuple[int, int, int]]:
    """Yield each request's row in the runner's state, and the start and end of its tokens in the batch."""
    starts = query_start_loc.tolist()
    return zip(idx_mapping.tolist(), starts, starts[1:], strict=False)


def gather_block_table_cpu(table: Any, output: Any, idx_mapping: Any, num_blocks: Any, _rows: int) -> None:
    for position, row in enumerate(idx_mapping.tolist()):
        output[position, : num_blocks[row]] = table[row, : num_blocks[row]]


def compute_slot_mapping_cpu(
    table: Any, slots: Any, idx_mapping: Any, starts: Any, positions: Any, size: int, enabled: bool, pad: int
) -> None:
    slots.fill_(pad)
    for row, start, end in _requests(idx_mapping, starts) if enabled else ():
        slots[start:end] = table[row, positions[start:end] // size] * size + positions[start:end] % size


def prepare_prefill_inputs_cpu(
    input_ids: Any, _next: Any, idx_mapping: Any, starts: Any, tokens: Any, prefill_len: Any, computed: Any
) -> None:
    for row, start, end in _requests(idx_mapping, starts):
        if computed[row] < prefill_len[row]:
            input_ids[start:end] = tokens[row, computed[row] : computed[row] + end - start]


def prepare_pos_seq_lens_cpu(idx_mapping: Any, starts: Any, computed: Any, positions: Any, lens: Any) -> None:
    lens.zero_()
    for position, (row, start, end) in enumerate(_requests(idx_mapping, starts)):
        positions[start:end] = computed[row] + torch.arange(end - start)
        lens[position] = computed[row] + end - start


def combine_sampled_and_draft_tokens_cpu(
    input_ids: Any, idx_mapping: Any, sampled: Any, starts: Any, lens: Any, prefill_len: Any, *_drafts: Any
) -> Any:
    for position, (row, _, end) in enumerate(_requests(idx_mapping, starts)):
        if lens[position] > prefill_len[row]:
            input_ids[end - 1] = sampled[row, 0]
    return starts[1 : len(idx_mapping) + 1].long() - 1


def post_update_cpu(idx_mapping: Any, computed: Any, last: Any, _counts: Any, *step: Any) -> None:
    sampled, num_sampled, _rejected, starts, tokens, total_len = step
    for position, row in enumerate(idx_mapping.tolist()):
        if row >= 0 and num_sampled[position]:
            last[row] = tokens[row, total_len[row]] = sampled[position, 0]
            total_len[row] += 1
        if row >= 0 and starts is not None:
            computed[row] += starts[position + 1] - starts[position]


def gumbel_sample_cpu(logits: Any, *_randomness: Any) -> Any:
    return logits.argmax(-1)


def _swap_blocks_batch(sources: Any, targets: Any, sizes: Any, _any_order: bool) -> None:
    for source, target, size in zip(sources.tolist(), targets.tolist(), sizes.tolist(), strict=True):
        ctypes.memmove(target, source, size)


@functools.cache
def install() -> None:
    """Patch vLLM. It calls this in each of its processes."""
    from vllm import _cpu_ops  # noqa: PLC0415
    from vllm.model_executor.layers import utils  # noqa: PLC0415
    from vllm.platforms.cpu import CpuPlatform  # noqa: PLC0415
    from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec  # noqa: PLC0415
    from vllm.v1.worker.cpu import shm  # noqa: PLC0415

    for name, function in globals().items():
        if name.endswith("_cpu"):
            setattr(_cpu_ops, name, function)
    CpuPlatform.uses_standalone_cpu_model_runner = classmethod(lambda _: True)
    check_on_cpu = CpuPlatform.check_and_update_config

    def check_config(config: Any) -> None:
        # The CPU platform insists on spawning, which imports everything again in each process.
        method = os.environ.get("VLLM_WORKER_MULTIPROC_METHOD", "spawn")
        with patch("vllm.triton_utils.HAS_TRITON", True):
            check_on_cpu(config)
        os.environ["VLLM_WORKER_MULTIPROC_METHOD"] = method

    CpuPlatform.check_and_update_config = staticmethod(check_config)

    schema = "(Tensor sources, Tensor targets, Tensor sizes, bool any_order) -> ()"
    torch.library.define("_C_cache_ops::swap_blocks_batch", schema)
    torch.library.impl("_C_cache_ops::swap_blocks_batch", "cpu", _swap_blocks_batch)
    shm._EventPlaceholder.query = lambda _: True
    shm._EventPlaceholder.elapsed_time = lambda *_: 1.0
    CpuPlatform.Stream = shm._StreamPlaceholder

    # As on a GPU, weights stay in their parameters, where a checksum can read them.
    pack_weight = utils.dispatch_cpu_unquantized_gemm
    utils.dispatch_cpu_unquantized_gemm = lambda layer, **_: pack_weight(layer, remove_weight=False)

    # vLLM's own connector, for comparisons.
    CPUOffloadingSpec.get_worker = lambda spec, kv_caches: spec.create_worker(kv_caches)
