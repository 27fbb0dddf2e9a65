"""The version of the server's directory, and the files that a later release has left there."""

from __future__ import annotations

import secrets
from contextlib import suppress
from pathlib import Path

from controlplane.base.files import write_atomically
from controlplane.base.trusted_paths import require_trusted
from controlplane.gateway.server_paths import ServerPaths
from controlplane.server.account import VERSION_FILE, state_errors
from controlplane.server.drives.saved import DRIVES_FILE, is_later_list, load_drives, save_drives
from dataplane.saved_generations import GenerationsFile, SavedGenerations

# Covers the directory's location, the names of the entries, and the format of every unversioned file.
# Versions 1 and 2 have no `VERSION_FILE`. Version 1 is not named after the host (see earlier_directory.py).
DIRECTORY_VERSION = 3


def later_state_files(paths: ServerPaths) -> list[Path]:
    """Return the files directly in the state directory that a later release has written."""
    files = [paths.state / VERSION_FILE] if _read_version(paths) > DIRECTORY_VERSION else []
    return [*files, paths.state / DRIVES_FILE] if is_later_list(paths.state) else files


def write_version(paths: ServerPaths) -> None:
    """Mark the directory as this release's. Raises OSError if the file cannot be written."""
    if _read_version(paths) != DIRECTORY_VERSION:
        write_atomically(paths.state / VERSION_FILE, f"{DIRECTORY_VERSION}\n", 0o644)


def reset_clears(paths: ServerPaths) -> None:
    """Forget the clears. The new epoch keeps every card from serving the blocks that were cleared."""
    fresh = SavedGenerations(clears={}, card_epoch=secrets.randbits(63))
    GenerationsFile(paths.work).write(fresh, replace_later=True)


def reset_state_files(paths: ServerPaths) -> None:
    """Rewrite the results of `later_state_files`. The saved drives are kept if they can be read."""
    if is_later_list(paths.state):
        save_drives(paths.state, load_drives(paths.state))
    write_version(paths)


@state_errors()
def _read_version(paths: ServerPaths) -> int:
    with suppress(FileNotFoundError, ValueError):
        return int(require_trusted(paths.state / VERSION_FILE).read_bytes())
    return 0
