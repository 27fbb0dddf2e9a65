"""Makes vLLM's CPU build behave like a CUDA build on an H100, until it would run a kernel."""

from __future__ import annotations

import importlib
import os
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, patch

import torch
from torch.overrides import TorchFunctionMode

_KERNEL_MODULES = (
    "vllm._C_stable_libtorch",
    "vllm._flashkda_C",
    "vllm._flashmla_C",
    "vllm._flashmla_extension_C",
    "vllm.model_executor.layers.fused_moe.router.bf16x3_router_gemm_sm90",
    "vllm.model_executor.layers.mamba.ops.ssd_chunk_scan",
    "vllm.model_executor.layers.minimax_rms_norm.lamport_workspace",
    "vllm.models.flint.ops.moe",
    "vllm.models.minimax_m3.nvidia.ops.dense_gemm1_mxfp8",
    "vllm.models.minimax_m3.nvidia.ops.index_decode_score",
    "vllm.third_party.deep_gemm",
    "vllm.third_party.flashmla.flash_mla_interface",
    "vllm.vllm_flash_attn._vllm_fa2_C",
    "vllm.vllm_flash_attn._vllm_fa3_C",
)
_NEEDS_COMPILER = re.compile(r"^import (cutlass|cuda\.bindings)|= gl.nvidia.blackwell$", re.MULTILINE)
_READS = (torch.Tensor.item, torch.Tensor.tolist, torch.Tensor.cpu, torch.Tensor.__int__)
_CAPABILITY = (9, 0)
_PLATFORM = "vllm.platforms.cuda.NonNvmlCudaPlatform"


class WithoutMemory(TorchFunctionMode):
    """Moves the tensors that a model creates on its GPU to the meta device, where each scalar reads as 1."""

    def __torch_function__(
        self,
        func: Callable[..., object],
        types: object,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> object:
        if func in _READS and args[0].is_meta:
            return func(torch.ones_like(args[0], device="cpu"))
        kwargs = kwargs or {}
        if str(kwargs.get("device")) not in ("None", "cpu"):
            kwargs["device"] = "meta"
        return func(*args, **kwargs)


def install() -> None:
    """Patch this process permanently. vLLM must not have chosen its platform yet."""
    os.environ.update(HF_HUB_OFFLINE="1", VLLM_PLUGINS="", VLLM_KIMI_K3_GEMM_AR="0")
    os.environ["VLLM_ALLOW_LONG_MAX_MODEL_LEN"] = "1"  # The defaults of many configurations are very short.
    kernels = (*_KERNEL_MODULES, *_compiled_kernels())
    sys.modules.update({name: MagicMock(MIN_TOKENS=1) for name in kernels})
    cuda = importlib.import_module("vllm.platforms.cuda")
    _answer(f"{_PLATFORM}.get_device_capability", cuda.DeviceCapability(*_CAPABILITY))
    _answer(f"{_PLATFORM}.get_device_name", "NVIDIA H100")
    _answer(f"{_PLATFORM}.get_device_total_memory", 80 << 30)
    _answer(f"{_PLATFORM}.device_count", 16)
    _answer(f"{_PLATFORM}.num_compute_units", 132)
    _answer(f"{_PLATFORM}.is_pin_memory_available", False)
    patch("vllm.platforms._current_platform", cuda.NonNvmlCudaPlatform()).start()
    _replace_device_calls()
    # Inspect models in this process, because a subprocess would not have these patches.
    patch("vllm.model_executor.models.registry._run_in_subprocess", lambda function: function()).start()


def _replace_device_calls() -> None:
    # These modules register every existing operator with PyTorch, so import them before the operators are
    # mocked.
    for name in ("vllm._custom_ops", "vllm._cpu_ops"):
        importlib.import_module(name)
    patch("torch.ops._C").start()
    _answer("torch.ops._flashkda_C.get_workspace_size", 1)
    _answer("vllm.utils.deep_gemm.has_deep_gemm", True)
    _answer("vllm.model_executor.layers.sparse_attn_indexer.has_deep_gemm", True)
    for name in ("Stream", "Event", "current_stream"):
        patch(f"torch.cuda.{name}", MagicMock).start()
    _answer("torch.cuda.get_device_capability", _CAPABILITY)
    _answer("torch.cuda.current_device", 0)
    _answer("torch.accelerator.current_device_index", 0)
    _answer("torch.accelerator.synchronize", None)
    _answer("vllm.models.minimax_m3.nvidia.model.MiniMaxM3Model._init_fused_moe_finalize", None)
    _answer("vllm.models.deepseek_v41.nvidia.ops.mhc.ampere_mhc_max_tokens", 0)
    patch("vllm.v1.attention.ops.cp_common.symm_mem", empty=torch.empty).start()
    patch("vllm.v1.worker.workspace._manager", get_simultaneous=_workspaces).start()


def _compiled_kernels() -> Iterator[str]:
    """Yield the modules of vLLM's models that cannot be imported without CUDA's compilers."""
    [package] = map(Path, importlib.import_module("vllm").__path__)
    for file in package.glob("models/**/*.py"):
        if _NEEDS_COMPILER.search(file.read_text()):
            yield ".".join(file.relative_to(package.parent).with_suffix("").parts)


def _answer(target: str, value: object) -> None:
    patch(target, lambda *_args, **_kwargs: value, create=True).start()


def _workspaces(*requests: tuple[tuple[int, ...], torch.dtype]) -> list[torch.Tensor]:
    return [torch.empty(shape, dtype=dtype) for shape, dtype in requests]
