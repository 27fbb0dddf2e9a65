"""The fleet's model catalogue and replica assignments. Sizes are in bytes, times in seconds."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Annotated

from pydantic import Field

MAX_PROFILES = 16
MAX_REPLICAS = 1000
MAX_GPUS = 64
MAX_NODES = 64
MAX_LIST_ITEMS = 256
MAX_TEXT = 4096
# A model's size is limited because each `Assignment` in etcd embeds a profile, and etcd limits a request to
# 1.5 MiB.
MAX_MODEL_BYTES = 128 << 10
# Pseudo-engine that executes the profile's arguments directly. Every node supports it.
PROCESS_ENGINE = "process"

_NAME = re.compile(r"[a-z0-9](?:[a-z0-9.-]{0,61}[a-z0-9])?", re.ASCII)
_NODE = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,251}[A-Za-z0-9])?", re.ASCII)
DRAIN_SIGNALS = frozenset({"SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2"})
# Engine names, versions and variants are restricted because they appear in directory names and pip arguments.
ENGINE_NAME = re.compile(r"[a-z0-9][a-z0-9_-]{0,39}", re.ASCII)
ENGINE_VERSION = re.compile(r"[0-9][0-9A-Za-z.+!_-]{0,63}", re.ASCII)
ENGINE_VARIANT = re.compile(r"[a-z0-9]{0,20}", re.ASCII)
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,127}", re.ASCII)


# These ranges match the protobuf fields that the values are copied to.
Uint32 = Annotated[int, Field(ge=0, lt=2**32)]
Uint64 = Annotated[int, Field(ge=0, lt=2**64)]
Identifier = Annotated[str, Field(min_length=1)]


class CatalogueError(ValueError):
    """A model or a node name is invalid. The message identifies the invalid field."""


@dataclass(frozen=True, slots=True)
class Profile:
    """One way to run a model. `gpus` and `memory_bytes` are per node; `nodes` shards make one replica."""

    name: str
    engine: str
    engine_version: str = ""
    arguments: tuple[str, ...] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    gpus: int = 0
    gpu_model: str = ""
    gpu_memory_bytes: int = 0
    memory_bytes: int = 0
    nodes: int = 1
    fabric: str = ""
    gateway: bool = False
    weights: str = ""
    port: int = 0
    health_path: str = ""
    start_seconds: float = 1800.0
    drain_seconds: float = 30.0
    stop_grace_seconds: float = 10.0
    drain_path: str = ""
    drain_signal: str = ""
    connector_options: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ModelSpec:
    """Desired state of a model. The scheduler uses the first profile that fits."""

    name: str
    replicas: int
    profiles: tuple[Profile, ...]
    revision: Uint64 = 0

    def profile(self, name: str) -> Profile | None:
        return next((profile for profile in self.profiles if profile.name == name), None)

    def replica_ids(self) -> Iterator[str]:
        """Yield the IDs of the desired replicas."""
        return (f"{self.name}/{number}" for number in range(self.replicas))


@dataclass(frozen=True, slots=True)
class Placement:
    """The node and GPUs assigned to one shard.

    Attributes:
        generation: Sequence number of the shard's latest start, or 0 before the first start.
        failures: Consecutive failures on this node before that start.
    """

    shard_id: Identifier
    node_id: Identifier
    rank: Uint32
    gpu_uuids: tuple[str, ...]
    generation: Uint64 = 0
    failures: Uint32 = 0


@dataclass(frozen=True, slots=True)
class Assignment:
    """A scheduled replica, with a copy of the profile it was scheduled with.

    `eviction_reason` explains why the replica is being removed. It is None unless a removal is in progress.
    """

    replica_id: Identifier
    model: Identifier
    profile: Profile
    placements: tuple[Placement, ...]
    eviction_reason: str | None = None


@dataclass(frozen=True, slots=True)
class NodeRecord:
    """Node state that survives a leader change. Operators set `draining`; the leader sets `lost`."""

    node_id: Identifier
    incarnation: Uint64
    draining: bool = False
    lost: bool = False


def check_node_name(name: str) -> str:
    """Validate a node name, and return it unchanged.

    Raises:
        CatalogueError: The name is invalid.
    """
    if not _NODE.fullmatch(name):
        raise CatalogueError(
            f"{name[:80]!r} is not a node name: letters, digits, '.', '-' and '_', at most 253"
        )
    return name


def check_model(spec: ModelSpec) -> ModelSpec:
    """Validate a model, and return it unchanged.

    Raises:
        CatalogueError: The model or one of its profiles is invalid, or its strings exceed `MAX_MODEL_BYTES`.
    """
    _check_name(spec.name, "name")
    _check_range(spec.replicas, 0, MAX_REPLICAS, "replicas")
    _check_range(len(spec.profiles), 1, MAX_PROFILES, "the number of profiles")
    names = [profile.name for profile in spec.profiles]
    if len(set(names)) != len(names):
        raise CatalogueError(f"duplicate profile name: {', '.join(names)}")
    for profile in spec.profiles:
        check_profile(profile)
    size = sum(
        len(text.encode("utf-8", "replace")) for profile in spec.profiles for text in _strings(profile)
    )
    if size > MAX_MODEL_BYTES:
        raise CatalogueError(
            f"its strings total {size} bytes, at most {MAX_MODEL_BYTES} are allowed: "
            "move long values into a file on the nodes"
        )
    return spec


def check_profile(profile: Profile) -> None:
    """Validate one profile.

    Raises:
        CatalogueError: A field is out of range or conflicts with another field.
    """
    context = f"profile {profile.name[:80]!r}"
    _check_name(profile.name, "the name of a profile")
    _check_name(profile.engine, f"{context}: engine")
    _check_range(profile.gpus, 0, MAX_GPUS, f"{context}: gpus")
    _check_range(profile.nodes, 1, MAX_NODES, f"{context}: nodes")
    _check_range(profile.port, 0, 65535, f"{context}: port")
    _check_range(profile.memory_bytes, 0, 2**50, f"{context}: memory_bytes")
    _check_range(profile.gpu_memory_bytes, 0, 2**50, f"{context}: gpu_memory_bytes")
    _check_range(profile.start_seconds, 1, 86400, f"{context}: start_seconds")
    _check_range(profile.drain_seconds, 0, 86400, f"{context}: drain_seconds")
    _check_range(profile.stop_grace_seconds, 0, 3600, f"{context}: stop_grace_seconds")
    _check_range(len(profile.arguments), 0, MAX_LIST_ITEMS, f"{context}: the number of arguments")
    _check_range(len(profile.environment), 0, MAX_LIST_ITEMS, f"{context}: the number of variables")
    _check_range(len(profile.connector_options), 0, MAX_LIST_ITEMS, f"{context}: the number of options")
    if profile.connector_options and not profile.gateway:
        raise CatalogueError(f"{context}: connector_options have no effect; add `gateway: true`")
    if profile.nodes > 1 and not profile.port:
        raise CatalogueError(f"{context}: port is 0; a multi-node profile needs a port")
    if profile.health_path and not profile.health_path.startswith("/"):
        raise CatalogueError(f"{context}: health_path {profile.health_path[:80]!r} does not begin with '/'")
    if profile.drain_path and (profile.drain_signal or not profile.drain_path.startswith("/")):
        raise CatalogueError(f"{context}: drain_path must begin with '/' and excludes drain_signal")
    if profile.drain_signal and profile.drain_signal not in DRAIN_SIGNALS:
        raise CatalogueError(f"{context}: drain_signal is not one of {', '.join(sorted(DRAIN_SIGNALS))}")
    for variable in profile.environment:
        if not _VARIABLE.fullmatch(variable):
            raise CatalogueError(f"{context}: {variable[:80]!r} is not the name of a variable")
    if any(len(text) > MAX_TEXT or "\0" in text for text in _strings(profile)):
        raise CatalogueError(f"{context}: a string is longer than {MAX_TEXT} characters or contains NUL")


def _strings(profile: Profile) -> Iterator[str]:
    """Yield the free-form strings of a profile."""
    yield from (*profile.arguments, *profile.environment, *profile.environment.values())
    yield from (profile.engine_version, profile.gpu_model, profile.fabric, profile.weights)
    yield from (profile.health_path, profile.drain_path)
    yield from (*profile.connector_options, *profile.connector_options.values())


def engine_problem(engine: str, version: str, variant: str) -> str | None:
    """Return an error message if the engine name, version or variant is invalid, otherwise None."""
    if not ENGINE_NAME.fullmatch(engine):
        return f"{engine[:40]!r} is not an engine's name: use a-z, digits, '_' and '-', at most 40"
    if not ENGINE_VERSION.fullmatch(version):
        return f"{version[:40]!r} is not a version of {engine}: write an exact one, as 1.2.3"
    if not ENGINE_VARIANT.fullmatch(variant):
        return f"{variant[:40]!r} is not a variant of {engine}: use lower-case letters and digits, at most 20"
    return None


def _check_name(name: str, label: str) -> None:
    if not _NAME.fullmatch(name):
        raise CatalogueError(
            f"{label} is {name[:80]!r}: use lower-case letters, digits, '.' and '-', at most 63 of them"
        )


def _check_range(value: float, low: float, high: float, label: str) -> None:
    if not low <= value <= high:
        formatted = value if isinstance(value, int) else f"{value:g}"
        raise CatalogueError(f"{label} is {formatted}, which is not in {low:g}..{high:g}")
