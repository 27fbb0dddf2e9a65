"""Writes the weights and adapters of `weight_history`. Runs in the engines' environment.

The arguments are the tiny Llama's directory and a directory for the results.
"""

import json
import pickle
import shutil
import sys
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file

_RANK = 8


def write_weights(model: Path, directory: Path, changes: dict[str, torch.Tensor]) -> None:
    """Write a checkpoint, and its changes in the format of SGLang's update call."""
    shutil.copytree(model, directory / "llama")
    weights = load_file(model / "model.safetensors") | changes
    save_file(weights, directory / "llama/model.safetensors", {"format": "pt"})
    (directory / "tensors.pickle").write_bytes(pickle.dumps(list(changes.items())))


def write_adapter(directory: Path, targets: dict[str, torch.Tensor]) -> None:
    """Write an adapter's files, and its tensors in the format of SGLang's load call."""
    (directory / "files").mkdir(parents=True)
    weights = {}
    for name, target in targets.items():
        layer = f"base_model.model.{name.removesuffix('.weight')}"
        weights[f"{layer}.lora_A.weight"] = torch.randn(_RANK, target.shape[1]) / 5
        weights[f"{layer}.lora_B.weight"] = torch.randn(target.shape[0], _RANK) / 5
    save_file(weights, directory / "files/adapter_model.safetensors")
    modules = sorted({name.split(".")[-2] for name in targets})
    config = {"peft_type": "LORA", "r": _RANK, "lora_alpha": _RANK, "target_modules": modules}
    (directory / "files/adapter_config.json").write_text(json.dumps(config))
    (directory / "tensors.pickle").write_bytes(pickle.dumps(weights))


def main(model: Path, root: Path) -> None:
    torch.manual_seed(0)
    attention = {
        name: tensor.clone()
        for name, tensor in load_file(model / "model.safetensors").items()
        if name.endswith(("q_proj.weight", "k_proj.weight", "v_proj.weight"))
    }
    versions = [attention]
    for _ in range(3):
        versions.append({name: torch.randn_like(tensor) * tensor.std() for name, tensor in attention.items()})
    # The last version differs from the first only in the second of two ranks.
    for name, tensor in versions[-1].items():
        tensor[: len(tensor) // 2] = attention[name][: len(tensor) // 2]
    for number, changes in enumerate(versions):
        write_weights(model, root / f"weights-{number}", changes)
    for number in range(3):
        write_adapter(root / f"adapter-{number}", attention)


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
