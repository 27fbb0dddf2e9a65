"""Finds and hashes the files of a local model.

Which files an engine reads depends on the model's code, so every file of a kind that engines read counts.
One too many costs hits when it changes, whereas one too few would give wrong blocks.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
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
    # These only choose tokens, which a block's hash covers.
    "chat_template.json",
    "generation_config.json",
    # Left by training and evaluation.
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
    # The same weights once more, in their publisher's own format.
    "original",
)
_SHARD_NUMBER = re.compile(r"-\d+-of-\d+")
_READ_BYTES = 4 << 20


def is_weights(file: Path) -> bool:
    """Return True if the file's name is that of a tensor format."""
    return file.suffix in _WEIGHT_SUFFIXES


def is_model_directory(path: Path) -> bool:
    """Return True if a directory holds a configuration, weights or arrays, unlike one of texts or logs."""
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
    """List the shards that an index names. They can have any name, and can lie outside of its directory."""
    content = read_json(index)
    names = content.get("weight_map", {}).values() if isinstance(content, dict) else ()
    return [index.parent / name for name in set(names) if (index.parent / name).is_file()]


def _single_file_model(file: Path) -> dict[str, Path]:
    """List a model that is given as a file, as GGUF models are. Other models may lie next to it."""
    name = _SHARD_NUMBER.sub("", file.name)
    shards = sorted(path for path in file.parent.iterdir() if _SHARD_NUMBER.sub("", path.name) == name)
    files = {f"shard {number}": shard for number, shard in enumerate(shards)}
    for pattern in ("*config.json", "*mmproj*.gguf"):
        files |= {path.name: path for path in file.parent.glob(pattern)}
    return files


def list_model_files(path: Path) -> dict[str, Path]:
    """List the files of the model at `path`, under names that are the same in every copy of it.

    Raises:
        OSError: `path` does not exist or cannot be read.
    """
    if path.is_file():
        return _single_file_model(path)
    files = list(_walk(path))
    indexes = [file for file in files if file.name.endswith(".index.json")]
    for index in indexes:
        files += _indexed_shards(index)
    return {os.path.relpath(file, path): file for file in files}


def list_weight_files(path: Path) -> dict[str, Path]:
    """Return those of `list_model_files` that hold tensors."""
    return {name: file for name, file in list_model_files(path).items() if is_weights(file)}


def file_versions(files: Mapping[str, Path]) -> dict[str, tuple[int, int, int]]:
    """Return each file's inode, size and ctime, which reveal a change even if the old mtime is restored.

    Raises:
        OSError: A file is missing.
    """
    stats = {name: file.stat() for name, file in files.items()}
    return {name: (stat.st_ino, stat.st_size, stat.st_ctime_ns) for name, stat in stats.items()}


def hash_file(path: Path) -> str:
    """Return the SHA-256 of a whole file in hex. Sampling would miss a fine-tune of a few rows.

    Raises:
        OSError: The file cannot be read.
    """
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while data := file.read(_READ_BYTES):
            digest.update(data)
    return digest.hexdigest()


def hash_files(files: Mapping[str, Path]) -> dict[str, str]:
    """Hash files on a thread pool, and block until all have been read.

    Returns:
        The result of `hash_file` under each file's name.

    Raises:
        OSError: A file cannot be read.
    """
    with ThreadPoolExecutor() as pool:
        return dict(zip(files, pool.map(hash_file, files.values()), strict=True))
