"""The output of `akv status` while no server runs (docs/guide/storage.md)."""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from clustercli.output import escape_document
from clustercli.render.traffic import Document
from controlplane.base.units import format_bytes
from controlplane.gateway.server_paths import DIRECTORY_VARIABLE, ServerPaths, default_paths
from controlplane.model.max_age import format_max_age
from controlplane.server.drives.saved import load_drives
from controlplane.server.errors import ServerError
from controlplane.server.stopped_cache import (
    StoredDrive,
    default_directories,
    find_drives,
    is_server_directory,
    lock_stopped,
)


def print_stopped_status(directory: Path | None, *, as_json: bool) -> bool:
    """Print the caches in `directory`, or in the default directories. Print nothing if a server may run.

    Returns:
        True if the output describes a stopped server, and False if the user may mean another server.
    """
    directories = [ServerPaths.inside(directory)] if directory else default_directories()
    try:
        with lock_stopped(directories[0]):
            pass  # Release the lock before the drives are read, which would delay a server's start.
    except ServerError:
        return False
    document = _document(directories)
    print(json.dumps(document, indent=2) if as_json else _text(escape_document(document)))
    return bool(document["caches"]) or is_server_directory(directories[0])


def _document(directories: Sequence[ServerPaths]) -> Document:
    caches = []
    for paths in directories:
        with suppress(ServerError):
            if drives := find_drives(paths):
                is_own = paths == directories[0]
                documents = [drive_document(drive) for drive in drives]
                cache = {"directory": str(paths.state), "own": is_own, "drives": documents}
                caches.append(cache | {"max_age_seconds": load_drives(paths.state).max_age or None})
    return {"health": "stopped", "caches": caches}


def drive_document(drive: StoredDrive) -> Document:
    return {
        "path": str(drive.path),
        "bytes": drive.bytes,
        "in_memory": drive.in_memory,
        "device": drive.is_device,
        "current": drive.is_current,
        "in_use": drive.is_in_use,
    }


def _text(status: Document) -> str:
    sections = [f"Health:     {status['health']}"]
    for cache in status["caches"]:
        title = "Cache" if cache["own"] else "Cache of another host name or an earlier release"
        lines = [
            f"{title} in {cache['directory']}:",
            *(f"  {drive_text(drive)}" for drive in cache["drives"]),
        ]
        if seconds := cache["max_age_seconds"]:
            limit = format_max_age(seconds)
            lines.append(f"Max age: {limit}, but expired blocks stay on the drives until the next start")
        lines.append(f"To remove it: {remove_command(cache['directory'])}")
        sections.append("\n".join(lines))
    if not status["caches"]:
        sections.append("No cache was found.")
    return "\n\n".join(sections)


def drive_text(drive: Document) -> str:
    if drive["bytes"] is None:
        return f"{drive['path']}: missing or unreadable"
    place = "on a block device" if drive["device"] else "on disk"
    text = f"{drive['path']}: {format_bytes(drive['bytes'])} {'in RAM' if drive['in_memory'] else place}"
    if drive["in_use"]:
        return f"{text}, in use by another server"
    return text if drive["current"] else f"{text}, from an earlier run"


def remove_command(directory: str) -> str:
    is_default = directory == str(default_paths().state) and not os.environ.get(DIRECTORY_VARIABLE)
    return "akv remove" if is_default else f"akv remove --dir {shlex.quote(directory)}"
