"""Finds the files of a local model.

The files that an engine reads depend on the model's code, so every file of a type that engines read is
included in the fingerprint. An unnecessary file only causes misses when it changes, whereas an omitted file
could cause wrong blocks.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path

_WEIGHT_SUFFIXES = {".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".gguf", ".tensors", ".onnx"}
_ARRAY_NAMES = ("*.npy", "*.npz", "*.mvn")  # Such as normalization statistics.
_SETTINGS_NAMES = ("*.json", "*.yaml", "*.yml", "*.toml", "*.pkl")
_CODE_NAMES = ("*.py", "*.c", "*.cpp", "*.h", "*.cu", "*.cuh", "*.so")
_VOCABULARY_NAMES = ("*.model", "*.model.v*", "*.tiktoken", "merges.txt", "vocab.txt")
_OTHER_NAMES = _ARRAY_NAMES + _SETTINGS_NAMES + _CODE_NAMES + _VOCABULARY_NAMES
_IGNORED_NAMES = (
    ".*",
    "__pycache__",
    # These files affect only the choice of tokens, and a block's hash already covers the tokens.
    "chat_template.json",
    "generation_config.json",
    # Artifacts of training and evaluation.
    "*results.json",
    "checkpoint-*[0-9]",
    "logs",
    "optimizer.*",
    "rng_state*",
    "runs",
    "scheduler.pt",
    "trainer_state.json",
    "training_args.bin",
    "wandb",
    # Copies of the weights, in the publisher's own format or for another runtime.
    "metal",
    "onnx",
    "openvino",
    "original",
)
# Engines load the first of these formats that a directory has, unless an index file lists the weight files.
_CHECKPOINT_SUFFIXES = (".safetensors", ".bin", ".pt", ".gguf")
# Weight files with these names are always part of the checkpoint, even if a preferred format is also present.
_CHECKPOINT_NAME = re.compile(r"(consolidated|(adapter_|pytorch_)?model)([-.](\d|rank).*)?\.\w+")
_INDEX_NAMES = ("*.safetensors.index.json", "*.bin.index.json")


def is_weights(file: Path) -> bool:
    """Return True if the file's name is that of a tensor format."""
    return file.suffix in _WEIGHT_SUFFIXES


def is_model_directory(path: Path) -> bool:
    """Return True if a directory contains a model configuration, weights or arrays."""
    return any(is_weights(file) or _matches(file, ("*config.json", *_ARRAY_NAMES)) for file in path.glob("*"))


def _matches(path: Path, patterns: tuple[str, ...]) -> bool:
    return any(fnmatch(path.name, pattern) for pattern in patterns)


def read_json(file: Path) -> object:
    """Parse a JSON file, or return None if it is malformed."""
    try:
        return json.loads(file.read_bytes())
    except ValueError:
        return None


def _walk(directory: Path, ancestors: frozenset[Path] = frozenset()) -> Iterator[Path]:
    target = directory.resolve()
    if target in ancestors:  # A loop of symbolic links.
        return
    for path in directory.iterdir():
        if _matches(path, _IGNORED_NAMES) or not os.access(path, os.R_OK):
            continue
        if path.is_dir():
            yield from _walk(path, ancestors | {target})
        elif path.is_file() and (is_weights(path) or _matches(path, _OTHER_NAMES)):
            yield path


def _indexed_shards(index: Path) -> list[Path]:
    """Return the shard files that an index lists. A shard can have any name, and be in another directory."""
    content = read_json(index)
    names = content.get("weight_map", {}).values() if isinstance(content, dict) else ()
    return [index.parent / name for name in set(names) if (index.parent / name).is_file()]


def list_checkpoint(directory: Path) -> set[Path]:
    """List the files of a model's directory that an engine's loader may choose, with their indexes.

    Raises:
        OSError: The directory cannot be read.
    """
    files = [file for file in directory.iterdir() if file.is_file() and not _matches(file, _IGNORED_NAMES)]
    checkpoint = {file for file in files if is_weights(file) and _CHECKPOINT_NAME.fullmatch(file.name)}
    if indexes := [file for file in files if _matches(file, _INDEX_NAMES)]:
        return checkpoint.union(indexes, *map(_indexed_shards, indexes))
    for suffix in _CHECKPOINT_SUFFIXES:
        if chosen := {file for file in files if file.suffix == suffix and "mmproj" not in file.name}:
            return checkpoint | chosen
    return checkpoint


def list_model_files(path: Path) -> dict[str, Path]:
    """List a model's files except its checkpoint, keyed by names that do not depend on the model's location.

    Args:
        path: A directory, or a single file such as a tokenizer or a GGUF checkpoint. A single file may share
            its directory with other models, so only configuration and `mmproj` files are added from there.

    Raises:
        OSError: `path` does not exist or cannot be read.
    """
    if path.is_file():
        companions = [*path.parent.glob("*config.json"), *path.parent.glob("*mmproj*.gguf")]
        files = {file.name: file for file in companions}
        return files if is_weights(path) else files | {"": path}
    checkpoint = list_checkpoint(path)
    return {os.path.relpath(file, path): file for file in _walk(path) if file not in checkpoint}
