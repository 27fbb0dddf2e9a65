"""The vLLM plugin that skips compiled kernels and supplies sampled tokens, which the null GPU cannot compute.

tools/setup-engines copies this module into the CUDA environment. The plugin changes neither akv nor the
order of vLLM's start-up.
"""

from __future__ import annotations

import functools
import sys
from typing import Any
from unittest.mock import MagicMock

import torch

_SAMPLED_TOKEN = 1
_COMPILED_KERNEL = MagicMock(n_regs=32, n_spills=0, metadata=MagicMock(shared=0))


def _launch_triton_kernel(*_arguments: Any, **_options: Any) -> MagicMock:
    """Skip the kernel and its compilation."""
    return _COMPILED_KERNEL


def _skip_triton_kernels() -> None:
    from triton.runtime import autotuner, jit  # noqa: PLC0415

    jit.JITFunction.run = _launch_triton_kernel
    autotuner.Autotuner.run = _launch_triton_kernel
    autotuner.Autotuner.warmup = _launch_triton_kernel


def _skip_indexer_kernels() -> None:
    """Replace the DeepGEMM kernels of sparse attention, whose compilation needs the CUDA toolkit."""
    from vllm.utils import deep_gemm  # noqa: PLC0415

    def logits(_queries: Any, _keys: Any, weights: Any, *arguments: Any, **_options: Any) -> Any:
        *_, max_tokens = arguments
        return weights.new_empty(len(weights), max_tokens)

    def schedule(lengths: Any, _block_size: int, slots: int) -> Any:
        return lengths.new_empty(slots + 1, 2)

    deep_gemm._fp8_fp4_mqa_logits_impl = logits
    deep_gemm._fp8_fp4_paged_mqa_logits_impl = logits
    deep_gemm._get_paged_mqa_logits_metadata_impl = schedule
    # Replace a module that imports CUTLASS only to report that an H100 cannot run its kernel.
    unsupported = MagicMock(is_fused_q_cutedsl_supported=lambda *_, **__: False)
    sys.modules["vllm.models.deepseek_v32.nvidia.ops.fused_q_cutedsl"] = unsupported


def _skip_batched_copies() -> None:
    """Replace the copies of vLLM's simple CPU cache, which need the package cuda-bindings."""
    from vllm.v1.simple_kv_offload import cuda_mem_ops  # noqa: PLC0415

    cuda_mem_ops._resolve_batch_memcpy = lambda: (lambda *_: 0, 1)


def _sample_a_constant_token() -> None:
    """Let each request that has finished its prompt sample `_SAMPLED_TOKEN`, with a probability of 1."""
    from vllm.v1.worker.gpu.model_runner import AsyncOutput, GPUModelRunner  # noqa: PLC0415

    real_sample = GPUModelRunner.sample
    real_init = AsyncOutput.__init__
    is_sampling: list[bool] = []

    def sample(runner: Any, hidden_states: torch.Tensor, batch: Any, *arguments: Any) -> Any:
        computed = batch.num_computed_prefill_tokens_np + batch.num_scheduled_tokens
        is_sampling[:] = computed >= batch.prefill_len_np
        return real_sample(runner, hidden_states, batch, *arguments)

    def init_output(output: Any, *arguments: Any, **options: Any) -> None:
        real_init(output, *arguments, **options)
        output.sampled_token_ids[:] = _SAMPLED_TOKEN
        output.num_sampled_tokens_np[:] = is_sampling
        if logprobs := output.logprobs_tensors:
            logprobs.logprob_token_ids.fill_(_SAMPLED_TOKEN)
            logprobs.logprobs.fill_(0)

    GPUModelRunner.sample = sample
    AsyncOutput.__init__ = init_output


@functools.cache  # vLLM may load its plugins more than once in a process.
def install() -> None:
    _skip_triton_kernels()
    _skip_indexer_kernels()
    _skip_batched_copies()
    _sample_a_constant_token()
