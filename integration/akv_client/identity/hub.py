"""Finds models in the Hugging Face cache, without using the network.

An engine refers to such a model by its repository, or by the path of its snapshot if `HF_HUB_OFFLINE` is set.
"""

from __future__ import annotations

import hashlib
import os
from pathlib import Path


def _is_snapshot(path: Path) -> bool:
    return path.parent.name == "snapshots" and path.parent.parent.name.startswith("models--")


def find_snapshot(source: str, revision: str | None = None) -> Path | None:
    """Return the cached snapshot directory of `source`, or None. The directory's name is the commit.

    Args:
        source: A repository or a path.
        revision: The branch, tag or commit of a repository.
    """
    if os.path.exists(source):
        path = Path(source).resolve()
        return path if _is_snapshot(path) else None
    # The Hub client's `ResolvedRevision` keeps the engine's commit even if the branch has moved since.
    revision = getattr(revision, "resolved", revision)
    try:
        from huggingface_hub import snapshot_download  # noqa: PLC0415 - only the engines depend on it

        return Path(snapshot_download(source, revision=revision, local_files_only=True, ignore_patterns="*"))
    except (ImportError, OSError, ValueError):
        return None


def hub_commit(source: str, revision: str | None = None) -> str | None:
    """Return the commit of the cached snapshot of `source`, or None if there is no snapshot."""
    snapshot = find_snapshot(source, revision)
    return snapshot.name if snapshot else None


def is_as_downloaded(file: Path) -> bool:
    """Return True if a snapshot's file is unmodified: it links to a blob whose name is its content's hash.

    Raises:
        OSError: The file cannot be read.
    """
    if not file.is_symlink():
        return False
    with file.open("rb") as stream:
        git_hash = hashlib.sha1(b"blob %d\0" % os.fstat(stream.fileno()).st_size, usedforsecurity=False)
        large_file_hash = hashlib.sha256()
        while data := stream.read(1 << 20):
            git_hash.update(data)
            large_file_hash.update(data)
    return file.readlink().name in (git_hash.hexdigest(), large_file_hash.hexdigest())
