"""Adds a mixture of experts and quantized checkpoints to the directory that `tiny_models` has written.

Each checkpoint has a copy in `changed/`, which differs in one number. Runs in the engine's environment.
"""

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file

from tests.support.model_configs import BLOCK_FP8, COMPRESSED_TENSORS, INT4, INT8
from tests.support.tiny_models import write_model

Tensors = dict[str, torch.Tensor]
_GROUP = 32
_BLOCK = 128
_LAST_EXPERT = "mlp.experts.3.down_proj"


def _scales(mean: float, *shape: int) -> torch.Tensor:
    return (torch.rand(shape) + 0.5) * mean


def _block_fp8(name: str, weight: torch.Tensor) -> Tensors:
    rows, columns = weight.shape
    return {
        name: (weight * 100).to(torch.float8_e4m3fn),
        f"{name}_scale_inv": _scales(0.01, rows // _BLOCK, columns // _BLOCK),
    }


def _int8(name: str, weight: torch.Tensor) -> Tensors:
    return {name: (weight * 100).to(torch.int8), f"{name}_scale": _scales(0.01, len(weight), 1)}


def _int4(name: str, weight: torch.Tensor) -> Tensors:
    rows, columns = weight.shape
    return {
        f"{name}_packed": torch.randint(256, [rows, columns // 2], dtype=torch.uint8).view(torch.int32),
        f"{name}_scale": _scales(0.03, rows, columns // _GROUP),
        f"{name}_shape": torch.tensor(weight.shape),
    }


def _mxfp4(name: str, weight: torch.Tensor) -> Tensors:
    experts, columns, rows = weight.shape
    groups = [experts, rows, columns // _GROUP]
    return {
        f"{name}_blocks": torch.randint(256, [*groups, _GROUP // 2], dtype=torch.uint8),
        f"{name}_scales": torch.randint(121, 124, groups, dtype=torch.uint8),
    }


def _add_kv_scales(name: str, weight: torch.Tensor) -> Tensors:
    attention = name.removesuffix("k_proj.weight")
    return {name: weight, f"{attention}k_scale": _scales(0.05, 1), f"{attention}v_scale": _scales(0.05, 1)}


def _read(directory: Path) -> tuple[dict[str, Any], Tensors]:
    return json.loads((directory / "config.json").read_text()), load_file(directory / "model.safetensors")


def _write(directory: Path, config: dict[str, Any], weights: Tensors) -> None:
    directory.mkdir(parents=True)
    (directory / "config.json").write_text(json.dumps(config))
    save_file(weights, directory / "model.safetensors")


def write_quantized(
    source: Path, name: str, quantization: object, suffix: str, convert: Callable[[str, Any], Tensors]
) -> None:
    """Copy `source` to its sibling `name`, and convert the tensors whose names end in `suffix`."""
    config, weights = _read(source)
    for key in [key for key in weights if key.endswith(suffix)]:
        weights |= convert(key, weights.pop(key))
    _write(source.with_name(name), config | {"quantization_config": quantization}, weights)


def write_changed(source: Path, tensor: str) -> None:
    """Copy a checkpoint, and add 1 to the last number of a tensor in its first layer."""
    config, weights = _read(source)
    weights[f"model.layers.0.{tensor}"].view(-1)[-1] += 1
    _write(source.parent / "changed" / source.name, config, weights)


if __name__ == "__main__":
    root = Path(sys.argv[1])
    experts = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 128}
    write_model(root / "moe", "qwen3_moe", seed=9, num_key_value_heads=4, **experts)
    router = {"ignored_layers": ["model.layers.0.mlp.gate", "model.layers.1.mlp.gate"]}
    write_quantized(root / "moe", "block_fp8", BLOCK_FP8 | router, "proj.weight", _block_fp8)
    write_quantized(root / "moe", "int4", INT4, "proj.weight", _int4)
    write_quantized(root / "llama", "int8", INT8, "proj.weight", _int8)
    write_quantized(root / "gpt_oss", "mxfp4", {"quant_method": "mxfp4"}, "proj", _mxfp4)
    write_quantized(root / "llama", "fp8_kv", COMPRESSED_TENSORS, "k_proj.weight", _add_kv_scales)
    write_changed(root / "moe", f"{_LAST_EXPERT}.weight")
    write_changed(root / "block_fp8", f"{_LAST_EXPERT}.weight_scale_inv")
    write_changed(root / "int4", f"{_LAST_EXPERT}.weight_scale")
    write_changed(root / "int8", "mlp.down_proj.weight_scale")
    write_changed(root / "mxfp4", "mlp.experts.down_proj_scales")
    write_changed(root / "fp8_kv", "self_attn.k_scale")
