"""Cache keys that cover everything that determines a block's bytes.

An engine's block hash identifies the prompt up to that block. The fingerprints here add the model and its KV
layout. They do not depend on the process, the Python version or `PYTHONHASHSEED`.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Mapping

# Each connector's keys include its version, which must rise with any change to how the keys are derived.
# Raising a version makes all blocks of that connector misses. tests/formats has a recording of each version.
VLLM_KEY_VERSION = 3
SGLANG_KEY_VERSION = 2


def _encode(value: object) -> object:
    if isinstance(value, (set, frozenset)):
        return sorted(map(fingerprint, value))
    if isinstance(value, bytes):
        return {"bytes": value.hex()}
    # A dataclass's `repr` may omit fields, and lists sets in an order that differs between processes.
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        fields = {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
        return {type(value).__name__: fields}
    text = repr(value)
    if " at 0x" in text:
        raise TypeError(f"akv cannot identify {text} in the engine's settings; pass plain data instead")
    return text


def fingerprint(description: object) -> bytes:
    """Hash JSON-like data, bytes, sets and dataclasses to 32 bytes, regardless of dictionary order.

    Other objects, such as enums and dtypes, contribute their `repr`.

    Raises:
        TypeError: An object's `repr` shows its address, which says nothing about its content.
    """
    return hashlib.sha256(json.dumps(description, sort_keys=True, default=_encode).encode()).digest()


def fingerprint_parts(description: Mapping[str, object]) -> dict[str, str]:
    """Return 8 hex digits for each part of a description, to show in which parts two engines differ."""
    return {part: fingerprint(value).hex()[:8] for part, value in description.items()}


def format_parts(parts: Mapping[str, str]) -> str:
    """Format the result of `fingerprint_parts` for a log."""
    return " ".join(f"{part}={digest}" for part, digest in parts.items())


def part_key(block_hash: bytes, part: bytes) -> bytes:
    """Return the cache key of one part of a block, such as one rank's slice of one KV group.

    Args:
        block_hash: The engine's hash of the block, prefixed with the engine's fingerprint.
        part: The part's name, of at most 255 bytes.

    Returns:
        32 bytes.
    """
    return hashlib.sha256(b"%c%b%b" % (len(part), part, block_hash)).digest()
