"""A vLLM plugin that runs the official release's Python code, with its offloading, on an x86 CPU.

`tools/setup-engines` installs the plugin beside the CPU kernels of an older release. The plugin supplies the
kernels that were added since that release, and offloads with `memmove`. Without Triton, it selects vLLM's CPU
model runner, where sampling is always greedy and speculative decoding does not work. With Triton, the GPU
model runner runs.
"""

from __future__ import annotations

import ctypes
import functools
import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from unittest.mock import MagicMock, patch

import numpy as np
import torch
import vllm
from typing_extensions import override

# The version of a development build does not determine its code, so look for the modules themselves.
_PACKAGE = Path(vllm.__path__[0])
_HAS_CPU_OPS = (_PACKAGE / "_cpu_ops.py").exists()
_HAS_DEVICE_RUNTIMES = (_PACKAGE / "v1/kv_offload/cpu/platforms").exists()
if TYPE_CHECKING or _HAS_DEVICE_RUNTIMES:
    from vllm.v1.kv_offload.cpu.engines.base import CopyBatch, CopyEngine, CopyStream
    from vllm.v1.kv_offload.cpu.platforms.base import DeviceRuntime, RuntimeCapabilities
else:  # See `_offload_without_runtime`.
    CopyEngine = CopyStream = DeviceRuntime = object
    RuntimeCapabilities = dict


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


def get_prompt_logprobs_token_ids_cpu(
    count: int, starts: Any, idx_mapping: Any, computed: Any, tokens: Any
) -> Any:
    following = torch.zeros(count, dtype=torch.int64)
    for row, start, end in _requests(idx_mapping, starts):
        first = int(computed[row]) + 1
        following[start:end] = tokens[row, first : first + end - start]
    return following


def gumbel_sample_cpu(logits: Any, *_randomness: Any) -> Any:
    return logits.argmax(-1)


def chunk_gated_delta_rule_cpu(
    checkpoint_offsets: Any = None, checkpoint_slots: Any = None, **arguments: Any
) -> Any:
    """Prefill a linear attention layer, and save each request's state after `checkpoint_offsets` tokens.

    The older kernel saves only a final state, so each checkpoint takes another run over its prefix.
    """
    kernel = torch.ops._C.chunk_gated_delta_rule_cpu
    states = arguments["initial_state"]
    slots = arguments["initial_state_indices"]
    starts = arguments["cu_seqlens"]
    for request, length in enumerate(() if checkpoint_offsets is None else checkpoint_offsets.tolist()):
        if not length:
            continue
        checkpoint = int(checkpoint_slots[request])
        states[checkpoint] = states[slots[request]]
        prefix = {
            name: arguments[name].narrow(1, int(starts[request]), length).contiguous()
            for name in ("query", "key", "value", "g", "beta")
        }
        prefix["cu_seqlens"] = starts.new_tensor([0, length])
        prefix["initial_state_indices"] = slots.new_tensor([checkpoint])
        kernel(**arguments | prefix)
    return kernel(**arguments)


def _copy_blocks(sources: Any, targets: Any, sizes: Any, **_hints: object) -> None:
    for source, target, size in zip(sources.tolist(), targets.tolist(), sizes.tolist(), strict=True):
        ctypes.memmove(target, source, size)


class _MemmoveStream(CopyStream):
    """Copies during `submit`, so there is never anything to wait for."""

    _seconds = 0.0

    @override
    def submit(self, batch: CopyBatch, num_ops: int) -> None:
        started = time.perf_counter()
        _copy_blocks(batch.src_ptrs[:num_ops], batch.dst_ptrs[:num_ops], batch.sizes[:num_ops])
        self._seconds = time.perf_counter() - started

    @override
    def done(self) -> bool:
        return True

    @override
    def elapsed_seconds(self) -> float:
        return self._seconds

    @override
    def wait_for(self, previous: CopyStream) -> None: ...

    @override
    def wait_for_compute(self) -> None: ...

    @override
    def make_compute_wait(self) -> None: ...

    @override
    def synchronize(self) -> None: ...

    @override
    def abort(self) -> None: ...


class _MemmoveEngine(CopyEngine):
    def __init__(self, device_to_cpu: bool) -> None:
        self.device_to_cpu = device_to_cpu

    @override
    def new_stream(self) -> CopyStream:
        return _MemmoveStream()

    @override
    def new_batch(self, num_ops: int) -> CopyBatch:
        sources, targets = np.empty((2, num_ops), np.uint64)
        return CopyBatch(sources, targets, np.empty(num_ops, np.int64))


class MemmoveRuntime(DeviceRuntime):
    """Lets vLLM offload from a "device" whose KV cache is in host memory."""

    capabilities = RuntimeCapabilities(cpu_offload=True, shared_region=True)

    @override
    def create_copy_engine(
        self, *, device_to_cpu: bool, host_memory_is_pinned: bool, page_sizes: Sequence[int]
    ) -> CopyEngine:
        return _MemmoveEngine(device_to_cpu)


def _offload_without_runtime() -> None:
    """Let vLLM's CPU tier copy with `memmove` in a release that has no `DeviceRuntime`."""
    worker = "vllm.v1.kv_offload.cpu.gpu_worker"
    platform = MagicMock()  # The tier treats this mock as an XPU platform. The mock's streams do nothing.
    platform.is_cuda_alike.return_value = False
    finished_event = MagicMock()
    finished_event.elapsed_time.return_value = 1.0
    patch("vllm.v1.kv_offload.cpu.spec.current_platform", platform).start()
    patch(f"{worker}.current_platform", platform).start()
    patch(f"{worker}.torch", SimpleNamespace(**vars(torch) | {"Event": lambda **_: finished_event})).start()
    patch(f"{worker}._select_swap_blocks_fn", return_value=_copy_blocks).start()


def _supply_kernels() -> None:
    """Supply the functions that this vLLM release needs in addition to the CPU kernels of vLLM 0.32."""
    if _HAS_CPU_OPS:
        from vllm import _cpu_ops  # noqa: PLC0415

        for name, function in globals().items():
            if name.endswith("_cpu"):
                setattr(_cpu_ops, name, function)
    if _HAS_DEVICE_RUNTIMES:
        from vllm.platforms import PlatformEnum  # noqa: PLC0415
        from vllm.v1.kv_offload.cpu.platforms.factory import DeviceRuntimeFactory  # noqa: PLC0415

        DeviceRuntimeFactory.register(PlatformEnum.CPU, __name__, MemmoveRuntime.__name__)
    elif _HAS_CPU_OPS:
        _offload_without_runtime()


@functools.cache
def install() -> None:
    """Patch vLLM, which calls this entry point in each of its processes."""
    from vllm.model_executor.layers import utils  # noqa: PLC0415
    from vllm.model_executor.models import registry  # noqa: PLC0415
    from vllm.platforms.cpu import CpuPlatform  # noqa: PLC0415
    from vllm.triton_utils import HAS_TRITON, tl, tldevice  # noqa: PLC0415

    _supply_kernels()
    CpuPlatform.uses_standalone_cpu_model_runner = classmethod(lambda _: not HAS_TRITON)
    if HAS_TRITON:  # Triton's interpreter does not have CUDA's math library.
        tldevice.log1p = lambda x: tl.log(1 + x)
    check_on_cpu = CpuPlatform.check_and_update_config

    def check_config(config: Any) -> None:
        # Unlike a GPU, the CPU platform insists on spawning its workers and on synchronous scheduling.
        method = os.environ.get("VLLM_WORKER_MULTIPROC_METHOD", "spawn")
        async_scheduling = config.scheduler_config.async_scheduling
        with patch("vllm.triton_utils.HAS_TRITON", True):
            check_on_cpu(config)
        os.environ["VLLM_WORKER_MULTIPROC_METHOD"] = method
        config.scheduler_config.async_scheduling = async_scheduling

    CpuPlatform.check_and_update_config = staticmethod(check_config)

    # To keep CUDA uninitialised, vLLM inspects each new model class in a subprocess that imports vLLM again.
    # A CPU does not need that subprocess.
    registry._run_in_subprocess = lambda function: function()

    # As on a GPU, weights stay in their parameters, where a checksum can read them.
    pack_weight = utils.dispatch_cpu_unquantized_gemm
    utils.dispatch_cpu_unquantized_gemm = lambda layer, **_: pack_weight(layer, remove_weight=False)
