"""The ways in which a model declares its quantization, and a writer of its configuration files."""

import json
from pathlib import Path
from typing import Any


def _compressed_integers(packing: str, **scheme: dict[str, Any]) -> dict[str, Any]:
    return {
        "quant_method": "compressed-tensors",
        "format": packing,
        "ignore": ["lm_head", r"re:.*\.gate$"],
        "config_groups": {"group_0": {"targets": ["Linear"], **scheme}},
    }


BLOCK_FP8: dict[str, Any] = {
    "quant_method": "fp8",
    "activation_scheme": "dynamic",
    "fmt": "e4m3",
    "weight_block_size": [128, 128],
}
INT4 = _compressed_integers("pack-quantized", weights={"num_bits": 4, "strategy": "group", "group_size": 32})
INT8 = _compressed_integers(
    "int-quantized",
    weights={"num_bits": 8, "strategy": "channel"},
    input_activations={"num_bits": 8, "strategy": "token", "dynamic": True},
)
_FP8 = {"type": "float", "num_bits": 8, "dynamic": False, "strategy": "tensor", "symmetric": True}
_MODELOPT = {"quant_method": "modelopt", "quant_algo": "FP8"}
_ALGORITHMS = {"quant_algo": "FP8", "kv_cache_quant_algo": "FP8"}
MODELOPT_FILE = {"producer": {"name": "modelopt"}, "quantization": _ALGORITHMS}
COMPRESSED_TENSORS = {"quant_method": "compressed-tensors", "format": "dense", "kv_cache_scheme": _FP8}
# Ways to declare an FP8 cache: fields of config.json, hf_quant_config.json, and whether vLLM follows them.
FP8_DECLARATIONS: dict[str, tuple[dict[str, Any], dict[str, Any], bool]] = {
    "modelopt-scheme": ({"quantization_config": _MODELOPT | {"kv_cache_scheme": _FP8}}, {}, True),
    "modelopt-algorithm": ({"quantization_config": _MODELOPT | _ALGORITHMS}, {}, True),
    "modelopt-file": ({}, MODELOPT_FILE, True),
    "compressed-tensors": ({"quantization_config": COMPRESSED_TENSORS}, {}, True),
    "compression-config": ({"compression_config": COMPRESSED_TENSORS}, {}, True),
    "shadowed-file": ({"quantization_config": _MODELOPT}, MODELOPT_FILE, False),
    "file-without-producer": ({}, {"quantization": _ALGORITHMS}, False),
}


def write_model(folder: Path, config: dict[str, Any], quantization: dict[str, Any]) -> Path:
    """Write `config.json`, and `hf_quant_config.json` unless it would be empty."""
    folder.mkdir(exist_ok=True)
    (folder / "config.json").write_text(json.dumps(config))
    if quantization:
        (folder / "hf_quant_config.json").write_text(json.dumps(quantization))
    return folder
