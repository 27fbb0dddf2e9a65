"""Locates, downloads and removes weights in the directories of the `weight_roots` setting."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from pathlib import Path

from akv.v1 import agent_pb2
from controlplane.fleet.agent.shards.spec import SpecError
from controlplane.fleet.agent.weights.fetch import FetchError, Source, fetch, parse_source
from controlplane.fleet.agent.weights.removal import RemovalError, empty_trash, remove_weights
from controlplane.fleet.agent.weights.roots import WeightRoot, resolve_roots

MAX_PATHS = 1000

# Called with (bytes downloaded, total bytes or 0 if unknown).
Progress = Callable[[int, int], None]


class WeightCache:
    """The node's model weights. Runs one download or removal at a time.

    Args:
        configured: (path, shared) for each weight root.
        proc_root: Location of /proc, for the mount table.
        on_change: Called after weights are added or removed.
    """

    def __init__(
        self, configured: Iterable[tuple[Path, bool]], proc_root: Path, on_change: Callable[[], None]
    ) -> None:
        self._configured = list(configured)
        self._proc = proc_root
        self._on_change = on_change
        self._lock = asyncio.Lock()

    def roots(self) -> list[WeightRoot]:
        """Resolve the roots that currently exist. May block, so call it from a thread."""
        return resolve_roots(self._configured, self._proc)

    def clean(self) -> None:
        """Finish removals that a previous agent process began. May block."""
        empty_trash(self.roots())

    def locate(self, text: str) -> tuple[str, Source | None]:
        """Resolve a profile's `weights` value. May block.

        Args:
            text: An absolute path, a path relative to a root, a URL, or empty for no weights.

        Returns:
            The local path, and the source to download first, which is None if no download is needed.

        Raises:
            SpecError: The URL is invalid, or the path does not exist under a root.
        """
        if not text:
            return "", None
        roots = self.roots()
        if "://" not in text:
            return str(_resolve_under_roots(text, roots)), None
        local = [root for root in roots if not root.shared]
        if not local:
            raise SpecError("cannot download weights: add a non-shared directory to weight_roots")
        try:
            source = parse_source(text, local[0].path)
        except FetchError as error:
            raise SpecError(str(error)) from None
        return str(source.path), None if source.path.exists() else source

    async def fetch(self, source: Source, progress: Progress) -> None:
        """Download a file unless it already exists.

        Raises:
            FetchError: The download or its verification failed.
        """
        async with self._lock:
            if not source.path.exists():
                await fetch(source, progress)
                self._on_change()

    async def remove(
        self, request: agent_pb2.RemoveWeights, in_use: Iterable[str]
    ) -> agent_pb2.RemoveWeightsResponse:
        """Delete the requested paths that are safe to delete, and report why each other path was kept."""
        response = agent_pb2.RemoveWeightsResponse(request_id=request.request_id)
        if len(request.paths) > MAX_PATHS:
            response.error = f"{len(request.paths)} paths; at most {MAX_PATHS} in one request"
            return response
        used = list(in_use)
        async with self._lock:
            for path in request.paths:
                await self._remove_one(path, used, response)
        self._on_change()
        return response

    async def _remove_one(
        self, path: str, used: list[str], response: agent_pb2.RemoveWeightsResponse
    ) -> None:
        try:
            freed = await asyncio.to_thread(lambda: remove_weights(path, self.roots(), used, self._proc))
        except RemovalError as error:
            response.kept.append(agent_pb2.KeptWeights(path=path, reason=str(error)))
        else:
            response.removed.append(path)
            response.freed_bytes += freed


def _resolve_under_roots(text: str, roots: list[WeightRoot]) -> Path:
    """Resolve symbolic links, and require the result to exist under a root."""
    if "\0" in text or not text.isprintable():
        raise SpecError(f"weights {text[:80]!r} is not a path")
    candidates = [Path(text)] if text.startswith("/") else [root.path / text for root in roots]
    for path in candidates:
        resolved = path.resolve()
        if resolved.exists() and any(resolved.is_relative_to(root.path) for root in roots):
            return resolved
    raise SpecError(f"weights {text[:200]!r} are not below any of this node's weight_roots")
