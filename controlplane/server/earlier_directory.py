"""Migrates version 1 of an ordinary user's directory, which was not named after the host.

host_directory.py renames that directory if the host has none yet. This module serves a user who has both,
because a release has ignored the earlier directory. The earlier clears are merged only when the server uses
one of the earlier drives, because they would otherwise hide newer blocks for nothing.

Every step can be repeated, and the earlier list of drives is removed last, so a crash loses nothing.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from controlplane.base.files import replace_durably, try_lock
from controlplane.base.logging import get_logger
from controlplane.gateway.server_paths import EARLIER_DIRECTORY, ServerPaths, user_paths
from controlplane.server.account import HOST_FILE
from controlplane.server.drives.inspection import inspect_drive
from controlplane.server.drives.listing import is_empty_card
from controlplane.server.drives.plan import CARD_FILE, Drive
from controlplane.server.drives.saved import (
    DRIVES_FILE,
    is_default_file,
    load_drives,
    save_drives,
    saved_named_drives,
)
from controlplane.server.errors import ServerError
from controlplane.server.peers.discovery import ADDRESSES_FILE
from dataplane.saved_generations import GenerationsFile, SavedGenerations

log = get_logger("drives")


def earlier_paths(paths: ServerPaths) -> ServerPaths | None:
    """Return the directory of version 1 that belongs to `paths`, if there is one."""
    earlier = ServerPaths.inside(paths.state.with_name(EARLIER_DIRECTORY))
    # A later release has used the directory only if the user names it with --dir.
    is_named = os.path.exists(earlier.state / HOST_FILE)
    return earlier if paths == user_paths() and os.path.isdir(earlier.work) and not is_named else None


@dataclass(frozen=True, slots=True)
class EarlierDirectory:
    """A directory of version 1 at `earlier`, beside the server's directory `paths`, which must be locked."""

    earlier: ServerPaths
    paths: ServerPaths
    drives: list[Drive]

    @classmethod
    def beside(cls, paths: ServerPaths) -> EarlierDirectory | None:
        """Return None if there is no such directory, or if it has been migrated."""
        earlier = earlier_paths(paths)
        drives = load_drives(earlier.state).drives if earlier else []
        return cls(earlier, paths, drives) if earlier and drives else None

    def shares_drives(self, drives: Collection[Drive]) -> bool:
        return not {drive.id for drive in self.drives}.isdisjoint(drive.id for drive in drives)

    def merged_clears(self, current: SavedGenerations) -> SavedGenerations:
        """Return `current` with the earlier clears of the namespaces that have not been cleared since."""
        earlier, _ = GenerationsFile(self.earlier.work).read()
        added = {name: clear for name, clear in earlier.clears.items() if name not in current.clears}
        group = current.group
        were_shared = (self.earlier.work / ADDRESSES_FILE).exists()
        if added and group is not None and group.left_with is None and not were_shared:
            group = group.model_copy(update={"left_with": current.clears})  # The peers must not get them.
        changes = {"clears": current.clears | added, "own": current.own.union(added), "group": group}
        return current.model_copy(update=changes | {"lost": current.lost or earlier.lost})

    def save_clears(self) -> None:
        file = GenerationsFile(self.paths.work)
        current, _ = file.read()
        if (merged := self.merged_clears(current)) != current:
            file.write(merged)

    def restore_drives(self) -> None:
        """Return to the earlier drives, if the server has only a default file without blocks."""
        default_file = self.paths.state / CARD_FILE
        if saved_named_drives(self.paths.state) or (
            default_file.exists() and not is_empty_card(default_file)
        ):
            return
        if any(_id_at(drive.path) not in (None, drive.id) for drive in self.drives):
            return  # The drives are those of another host that shares the home directory.
        lock = try_lock(self.earlier.server_lock)
        if lock is None:
            return
        try:
            self.save_clears()
            for drive in filter(is_default_file, self.drives):
                with suppress(FileNotFoundError):
                    replace_durably(drive.path, default_file)
            save_drives(self.paths.state, load_drives(self.earlier.state))
        finally:
            os.close(lock)

    def finish(self, used: Collection[Drive]) -> None:
        """End the migration if the server has taken over all earlier drives, and otherwise name the rest."""
        taken = {drive.id for drive in used if _id_at(drive.path) == drive.id}
        left = [str(drive.path) for drive in self.drives if drive.id not in taken]
        if not left:
            (self.earlier.state / DRIVES_FILE).unlink()
        elif not self.shares_drives(used) and any(map(os.path.exists, left)):
            fix = f"name these drives to use their blocks, or remove their files and {self.earlier.state}"
            log.warning("An earlier release has left a cache", drives=", ".join(left), fix=fix)


def _id_at(path: Path) -> int | None:
    with suppress(OSError, ServerError):
        return asyncio.run(inspect_drive(path)).id
    return None
