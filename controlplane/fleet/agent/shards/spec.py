"""The validated command line, environment and limits of a shard."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field

from controlplane.fleet.catalogue import DRAIN_SIGNALS

SHARD_ID = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,127}", re.ASCII)
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,127}", re.ASCII)
MAX_ARGUMENTS = 1024
MAX_ARGUMENT_BYTES = 128 * 1024 - 1  # Linux's limit for a single argument


class SpecError(ValueError):
    """A start request is invalid or cannot be satisfied on this node."""


@dataclass(frozen=True, slots=True)
class ShardSpec:
    """Everything needed to start a shard once. See StartShard in `agent.proto`.

    `generation` increases with each start of the shard. `argv` and `env` are the engine's full command line
    and environment. `weights` is a local path and `cgroup` is a cgroup v2 directory; both may be empty.
    """

    shard_id: str
    replica_id: str
    model: str
    profile: str
    generation: int
    engine: str
    engine_version: str
    argv: tuple[str, ...]
    env: Mapping[str, str] = field(default_factory=dict)
    cwd: str = "/"
    gpu_uuids: tuple[str, ...] = ()
    weights: str = ""
    address: str = "127.0.0.1"
    port: int = 0
    health_path: str = ""
    drain_path: str = ""
    drain_signal: str = ""
    memory_bytes: int = 0
    cgroup: str = ""
    stop_seconds: float = 10.0
    log_bytes: int = 16 << 20
    log_files: int = 4


def validate_spec(spec: ShardSpec) -> ShardSpec:
    """Validate a spec, and return it unchanged.

    Raises:
        SpecError: A field is invalid.
    """
    if not SHARD_ID.fullmatch(spec.shard_id):
        raise SpecError(
            f"shard id {spec.shard_id[:80]!r}: use 1 to 128 of A-Z a-z 0-9 . _ -, not . or - first"
        )
    if not spec.argv or not spec.argv[0]:
        raise SpecError(f"shard {spec.shard_id} has no command")
    if len(spec.argv) + len(spec.env) > MAX_ARGUMENTS:
        raise SpecError(f"shard {spec.shard_id}: more than {MAX_ARGUMENTS} arguments and variables")
    for value in (*spec.argv, *spec.env.values(), spec.cwd):
        if "\0" in value or len(value.encode("utf-8", "replace")) > MAX_ARGUMENT_BYTES:
            raise SpecError(f"shard {spec.shard_id}: {value[:40]!r} has a NUL or is too long for a process")
    for name in spec.env:
        if not _VARIABLE.fullmatch(name):
            raise SpecError(f"shard {spec.shard_id}: {name[:40]!r} is not the name of a variable")
    _check_fields(spec)
    return spec


def _check_fields(spec: ShardSpec) -> None:
    rules = {
        "port": 0 <= spec.port <= 65535,
        "generation": spec.generation >= 0,
        "health_path": not spec.health_path or _is_url_path(spec.health_path),
        "health_path without a port": not spec.health_path or spec.port > 0,
        "drain_path": not spec.drain_path or (_is_url_path(spec.drain_path) and spec.port > 0),
        "drain_signal": not spec.drain_signal or spec.drain_signal in DRAIN_SIGNALS,
        "drain_path and drain_signal together": not (spec.drain_path and spec.drain_signal),
        "memory_bytes": spec.memory_bytes >= 0,
        "stop_grace_seconds": 0 <= spec.stop_seconds <= 86_400,
        "log_bytes": 4096 <= spec.log_bytes <= 1 << 32,
        "log_files": 1 <= spec.log_files <= 100,
        "gpu_uuids": len(set(spec.gpu_uuids)) == len(spec.gpu_uuids),
        "cwd": spec.cwd.startswith("/"),
    }
    invalid = [name for name, valid in rules.items() if not valid]
    if invalid:
        raise SpecError(f"shard {spec.shard_id}: {', '.join(invalid)} is invalid")


def _is_url_path(text: str) -> bool:
    return text.startswith("/") and text.isascii() and text.isprintable() and " " not in text
