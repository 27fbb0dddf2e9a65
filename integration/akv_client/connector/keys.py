"""Cache keys that cover everything that determines a block's bytes.

An engine's block hash identifies the prompt up to that block. The fingerprints here add the model and its KV
layout. They do not depend on the process, the Python version or `PYTHONHASHSEED`.
"""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

_WEIGHT_SUFFIXES = {".safetensors", ".bin", ".pt", ".pth", ".gguf", ".tensors"}
_READ_BYTES = 4 << 20
_PROVENANCE_FIELDS = {"_name_or_path", "_commit_hash", "transformers_version"}


def _encode(value: object) -> object:
    if isinstance(value, (set, frozenset)):
        return sorted(map(repr, value))
    return repr(value)


def fingerprint(description: object) -> bytes:
    """Hash JSON-like data regardless of dictionary order. Other objects contribute their `repr`."""
    return hashlib.sha256(json.dumps(description, sort_keys=True, default=_encode).encode()).digest()


def describe_hf_config(config_json: str) -> object:
    """Parse a Hugging Face model configuration, without the fields that only record where it came from."""
    return json.loads(
        config_json, object_hook=lambda part: {k: v for k, v in part.items() if k not in _PROVENANCE_FIELDS}
    )


def part_key(block_hash: bytes, part: bytes) -> bytes:
    """Return the cache key of one part of a block, such as one rank's slice of one KV group."""
    return hashlib.sha256(b"%c%b%b" % (len(part), part, block_hash)).digest()


def weight_files(path: Path) -> list[Path]:
    """List the files that define a local checkpoint or adapter. The list is empty for any other path."""
    if path.is_file():
        return [path]
    return sorted(
        file
        for file in path.glob("*")
        if file.suffix in _WEIGHT_SUFFIXES or file.name == "adapter_config.json"
    )


def _hash_file(path: Path) -> str:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while data := file.read(_READ_BYTES):
            digest.update(data)
    return digest.hexdigest()


def hash_files(files: Sequence[Path]) -> bytes:
    """Hash the files' whole content, in parallel. Sampling would miss a fine-tune of a few rows."""
    with ThreadPoolExecutor() as pool:
        return fingerprint(list(pool.map(_hash_file, files)))


def identify_weights(source: str, hub_commit: Callable[[], str | None], logger: logging.Logger) -> object:
    """Identify a checkpoint or adapter by the hash of its local files, or else by its Hub commit.

    Raises:
        ValueError: `source` has no local files and `hub_commit` returned None.
    """
    if files := weight_files(Path(source)):
        logger.info("akv: hashing the weights in %s; set the model_id option to skip this", source)
        return hash_files(files)
    if (commit := hub_commit()) is None:
        raise ValueError(
            f"akv cannot identify the weights of {source}: found neither local files nor a Hub commit; "
            'set the connector option "model_id" to a name that changes whenever the weights do'
        )
    return [source, commit]


class AdapterFingerprints:
    """Content hashes of local LoRA adapters, computed once per path."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[list[tuple[int, int]], bytes]] = {}

    def get(self, path: str) -> bytes | None:
        """Return an adapter's fingerprint.

        Returns:
            None if the adapter's requests must bypass the cache: it has no readable local files, or they
            changed after the first call, so the engine may be using either version.
        """
        try:
            files = weight_files(Path(path).expanduser())
            versions = [(stat.st_size, stat.st_ctime_ns) for stat in map(Path.stat, files)]
            if path not in self._known:
                self._known[path] = versions, hash_files(files)
        except OSError:
            return None
        hashed_versions, digest = self._known[path]
        return digest if files and versions == hashed_versions else None
