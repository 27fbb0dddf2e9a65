"""Runs quantized models on a CPU without AMX or AVX-512, and exposes their uninitialized memory.

Importing the module patches vLLM, so name `Extension` in `--worker-extension-cls`. vLLM's own methods create
and load the weights. Plain PyTorch replaces the kernels that need those instructions, and the AMX repacking.
"""

from __future__ import annotations

import ctypes
import os
from typing import Any

import torch
from akv_client.vllm.weights.tensors import checksum_layers
from vllm.model_executor.kernels.linear.fp8.cpu import CPUFp8BlockLinearKernel
from vllm.model_executor.kernels.linear.mixed_precision.cpu import CPUWNA16LinearKernel
from vllm.model_executor.layers.fused_moe.experts import cpu_moe
from vllm.model_executor.model_loader.reload.layerwise import LAYERWISE_INFO

_M_PERTURB = -6
_FP4_MAGNITUDES = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6])


class Extension:
    def repacked_checksum(self) -> str | None:
        """Return the checksum that identifies updated weights, or None if some weights are unreadable."""
        checksum, blind_spot = checksum_layers(torch.nn.ModuleList(LAYERWISE_INFO))
        return None if blind_spot else checksum.hex()


def _fill_new_memory(byte: int) -> None:
    """Make malloc fill new memory with `byte`. A forked server would not read `MALLOC_PERTURB_`."""
    ctypes.CDLL(None).mallopt(_M_PERTURB, byte ^ 0xFF)
    assert torch.empty(4096, dtype=torch.uint8)[2048] == byte


def _nibbles(packed: Any) -> Any:
    data = packed.contiguous().view(torch.uint8).long()
    return torch.stack([data & 15, data >> 4], -1).flatten(-2)


def _dequantize(weight: Any, scales: Any) -> Any:
    if weight.dtype == torch.int32:
        weight = _nibbles(weight.T) - 8
        scales = scales.T
    elif weight.dtype == torch.uint8:
        weight = torch.cat([_FP4_MAGNITUDES, -_FP4_MAGNITUDES])[_nibbles(weight)]
        scales = torch.exp2(scales.float() - 127)
    for axis in (0, 1):
        scales = scales.repeat_interleave(weight.shape[axis] // scales.shape[axis], axis)
    return weight.float() * scales


def _fp8_linear(_kernel: object, layer: Any, inputs: Any, _bias: None) -> Any:
    return (inputs.float() @ _dequantize(layer.weight, layer.weight_scale_inv).T).to(inputs.dtype)


def _int4_linear(_kernel: object, layer: Any, inputs: Any, _bias: None) -> Any:
    # vLLM has repacked the weight into blocks of 16 output channels: [block, input, channel].
    blocks = _nibbles(layer.weight_packed).unflatten(1, (-1, 16))
    weight = blocks.transpose(1, 2).flatten(0, 1) - 8
    return (inputs.float() @ _dequantize(weight, layer.weight_scale.T).T).to(inputs.dtype)


def _experts(
    output: Any, inputs: Any, up: Any, down: Any, shares: Any, chosen: Any, *quantization: Any
) -> None:
    """Apply the experts, always with SwiGLU and without biases."""
    _method, up_scales, down_scales, *_ = quantization
    total = torch.zeros_like(inputs, dtype=torch.float32)
    for expert in range(len(up)):
        gates, values = (inputs.float() @ _dequantize(up[expert], up_scales[expert]).T).chunk(2, -1)
        result = (gates * gates.sigmoid() * values) @ _dequantize(down[expert], down_scales[expert]).T
        total += result * (shares * (chosen == expert)).sum(-1, keepdim=True)
    output.copy_(total)


_fill_new_memory(int(os.environ["UNINITIALIZED_BYTE"]))
torch.cpu._is_amx_tile_supported = lambda: False
torch.ops._C.convert_weight_packed = torch.clone
torch.ops._C.convert_scale_packed = torch.clone
cpu_moe.convert_weight_packed_scale_zp = lambda weights, zeros, scales, _format: (weights, zeros, scales)
cpu_moe.fused_experts_cpu = _experts
for kernel in (cpu_moe.CPUExpertsFp8, cpu_moe.CPUExpertsInt4, cpu_moe.CPUExpertsMxfp4):
    kernel._supports_current_device = staticmethod(lambda: True)
# Accept any quantization scheme, because Kimi uses a group size of 32.
cpu_moe.CPUExpertsInt4._supports_quant_scheme = staticmethod(lambda *_: True)
CPUFp8BlockLinearKernel.is_supported = staticmethod(lambda *_: (True, None))
CPUFp8BlockLinearKernel.apply_weights = _fp8_linear
CPUWNA16LinearKernel.apply_weights = _int4_linear
