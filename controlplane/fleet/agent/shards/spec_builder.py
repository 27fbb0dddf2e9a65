"""Builds a ShardSpec from a StartShard. Separate from `spec` so that the shim need not load protobuf."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from akv.v1 import agent_pb2
from controlplane.fleet.agent.shards.spec import ShardSpec, SpecError, validate_spec
from controlplane.fleet.attach import attached_command, release_problem, starts_engine
from controlplane.fleet.catalogue import PROCESS_ENGINE

_INHERITED = ("PATH", "HOME", "LANG", "LC_ALL", "TZ", "TMPDIR", "LD_LIBRARY_PATH", "SSL_CERT_FILE")


@dataclass(frozen=True, slots=True)
class InstalledEngine:
    """An installed engine version, the command that runs it, and the directory of its programs."""

    version: str
    command: tuple[str, ...]
    programs: str = ""


@dataclass(frozen=True, slots=True)
class NodeResources:
    """Resources that this node offers to shards. `engines` is keyed by name, then version."""

    address: str
    engines: Mapping[str, Mapping[str, InstalledEngine]] = field(default_factory=dict)
    gpu_uuids: frozenset[str] = frozenset()
    gateway_socket: str = ""
    environment: Mapping[str, str] = field(default_factory=lambda: dict(os.environ))


def build_spec(
    request: agent_pb2.StartShard, resources: NodeResources, model_path: str, client: Path | None = None
) -> ShardSpec:
    """Resolve a StartShard into a validated command line and environment.

    Args:
        request: The leader's command. If it specifies no port, a free port is chosen.
        resources: The node's engines, GPUs and settings.
        model_path: Local path of the weights, or empty if there are none.
        client: The folder that contains akv's client, or None if the engine does not use the cache.

    Raises:
        SpecError: The request is invalid, or needs a GPU, engine or gateway that the node does not have.
    """
    missing = [uuid for uuid in request.gpu_uuids if uuid not in resources.gpu_uuids]
    if missing:
        raise SpecError(f"shard {request.shard_id}: this node has no GPU {missing[0][:80]!r}")
    engine = _select_engine(request, resources)
    port = request.port or _free_port(resources.address)
    placeholders = _Placeholders(request, resources.address, port, model_path)
    command = (*engine.command, *map(placeholders.fill, request.arguments))
    return validate_spec(
        ShardSpec(
            shard_id=request.shard_id,
            replica_id=request.replica_id,
            model=request.model,
            profile=request.profile,
            generation=request.generation,
            engine=request.engine,
            engine_version=engine.version,
            argv=command if client is None else _attach(request, command, client),
            env=_environment(request, resources, engine, placeholders),
            gpu_uuids=tuple(request.gpu_uuids),
            weights=model_path,
            address=resources.address,
            port=port,
            health_path=request.health_path,
            drain_path=request.drain_path,
            drain_signal=request.drain_signal,
            memory_bytes=request.memory_bytes,
            stop_seconds=request.stop_grace_seconds,
        )
    )


def _select_engine(request: agent_pb2.StartShard, resources: NodeResources) -> InstalledEngine:
    if request.engine == PROCESS_ENGINE:
        return InstalledEngine("", ())
    versions = resources.engines.get(request.engine, {})
    if not versions:
        raise SpecError(f"shard {request.shard_id}: engine {request.engine[:40]!r} is not installed here")
    if not request.engine_version:
        usable = [
            version
            for version in versions
            if not (request.gateway and release_problem(request.engine, version, request.environment))
        ]
        # If the connector supports no installed version, choose the newest anyway. akv-run then refuses to
        # start that version, with an error that explains the fix.
        return versions[max(usable or versions, key=version_key)]
    if request.engine_version not in versions:
        available = ", ".join(sorted(versions))
        raise SpecError(
            f"shard {request.shard_id}: {request.engine} {request.engine_version} is not installed; "
            f"available: {available}"
        )
    return versions[request.engine_version]


def _attach(request: agent_pb2.StartShard, command: tuple[str, ...], client: Path) -> tuple[str, ...]:
    if starts_engine(command):
        return attached_command(command, request.connector_options, client)
    if request.engine == PROCESS_ENGINE:
        # Run the command unchanged, because the program may use akv's client directly. The leader already
        # warned about this profile when the model was applied.
        return command
    raise SpecError(
        f"shard {request.shard_id}: the recipe {request.engine} does not start with `vllm serve` or "
        "`sglang serve`, so it cannot use the cache; change its command, or remove `gateway` from the profile"
    )


def version_key(version: str) -> tuple[tuple[int, int | str], ...]:
    """Sort versions numerically, so that 0.10 comes after 0.9."""
    parts = version.replace("+", ".").replace("-", ".").split(".")
    return tuple((1, int(part)) if part.isdecimal() else (0, part) for part in parts)


class _Placeholders:
    """Substitutes known placeholders and leaves other braces, such as JSON, unchanged."""

    def __init__(self, request: agent_pb2.StartShard, address: str, port: int, model_path: str) -> None:
        self._values = {
            "{port}": str(port),
            "{address}": address,
            "{model_path}": model_path,
            "{rank}": str(request.rank),
            "{world_size}": str(request.world_size),
            "{head}": request.head_address,
        }

    def fill(self, text: str) -> str:
        for name, value in self._values.items():
            text = text.replace(name, value)
        return text


def _environment(
    request: agent_pb2.StartShard,
    resources: NodeResources,
    engine: InstalledEngine,
    placeholders: _Placeholders,
) -> dict[str, str]:
    """Build the engine's environment, inheriting only an allowlist of the agent's variables."""
    environment = {name: resources.environment[name] for name in _INHERITED if name in resources.environment}
    environment |= {name: placeholders.fill(value) for name, value in request.environment.items()}
    if engine.programs:
        # When its cache is enabled, SGLang compiles its page hash function with `ninja`. That program is in
        # the engine's virtual environment, so PATH must include the environment's programs.
        environment["PATH"] = os.pathsep.join([engine.programs, environment.get("PATH", os.defpath)])
    visible = ",".join(request.gpu_uuids)
    environment |= {"CUDA_VISIBLE_DEVICES": visible, "NVIDIA_VISIBLE_DEVICES": visible or "void"}
    if request.gateway:
        if not resources.gateway_socket:
            raise SpecError(f"shard {request.shard_id} requires a gateway; set gateway_socket on this node")
        environment["AKV_GATEWAY_SOCKET"] = resources.gateway_socket
    return environment


def _free_port(address: str) -> int:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as sock:
            sock.bind((address, 0))
            return int(sock.getsockname()[1])
    except OSError as error:
        raise SpecError(f"no free port at {address}: {error}") from error
