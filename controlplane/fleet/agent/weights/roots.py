"""Weight root directories and the inventory of the models in them."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from akv.v1 import agent_pb2
from controlplane.base.logging import get_logger
from controlplane.fleet.agent.discovery.host import is_network, mount_of, mount_points
from controlplane.fleet.agent.discovery.sysfs import entries

# Prefix of the agent's temporary files: partial downloads and pending deletions.
PRIVATE_PREFIX = ".akv-"
# Subdirectories of a root that contain models. Hugging Face's cache keeps its models under `hub`.
_CONTAINERS = {"hub"}
MAX_FILES = 1_000_000
# Maximum number of models to report, because the inventory must fit into one gRPC message.
MAX_SETS = 4096

log = get_logger("weights")


@dataclass(frozen=True, slots=True)
class WeightRoot:
    """A weights directory, both resolved and as configured. Nothing is deleted from a shared root."""

    path: Path
    configured: Path
    shared: bool


def resolve_roots(configured: Iterable[tuple[Path, bool]], proc_root: Path) -> list[WeightRoot]:
    """Resolve the roots that exist. A root on a network file system is always treated as shared."""
    mounts = mount_points(proc_root)
    roots = []
    for path, shared in configured:
        resolved = path.resolve()
        if resolved.is_dir():
            network = is_network(mount_of(resolved, mounts)[1])
            roots.append(WeightRoot(resolved, path, shared or network))
    return roots


def read_weights(roots: Iterable[WeightRoot]) -> list[agent_pb2.Weights]:
    """List up to MAX_SETS models under the roots, with their sizes on disk."""
    models = [(root, path) for root in roots for path in _model_paths(root.path)]
    if len(models) > MAX_SETS:
        log.warning(
            "Weights inventory truncated",
            total=len(models),
            limit=MAX_SETS,
            first=printable_path(models[0][1]),
        )
    return [
        agent_pb2.Weights(path=printable_path(path), size_bytes=size_of(path), shared=root.shared)
        for root, path in models[:MAX_SETS]
    ]


def printable_path(path: Path) -> str:
    """Format a path for a protobuf string, escaping bytes that are not valid UTF-8."""
    return os.fsencode(path).decode("utf-8", "backslashreplace")


def _model_paths(root: Path) -> Iterator[Path]:
    """Yield the entries of a root and of its `hub` directory, except links and hidden files."""
    for path in entries(root):
        if path.name.startswith(".") or path.is_symlink():
            continue
        if path.name in _CONTAINERS and path.is_dir():
            yield from (inner for inner in entries(path) if _is_model(inner))
        elif _is_model(path):
            yield path


def _is_model(path: Path) -> bool:
    return not path.name.startswith(".") and not path.is_symlink() and (path.is_dir() or path.is_file())


def size_of(path: Path) -> int:
    """Return disk usage in bytes. Symbolic links are skipped and hard links count once."""
    seen: set[tuple[int, int]] = set()
    total = 0
    for status in _walk(path):
        identity = (status.st_dev, status.st_ino)
        if identity not in seen and len(seen) < MAX_FILES:
            seen.add(identity)
            total += status.st_blocks * 512
    return total


def _walk(path: Path) -> Iterator[os.stat_result]:
    try:
        status = path.lstat()
    except OSError:
        return
    if stat.S_ISREG(status.st_mode):
        yield status
    elif stat.S_ISDIR(status.st_mode):
        for folder, folders, files in os.walk(path, followlinks=False):
            folders.sort()
            for name in files:
                yield from _walk(Path(folder, name))
