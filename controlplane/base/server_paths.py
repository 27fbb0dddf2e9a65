"""The files of `akv serve`, which `clustercli` finds without options."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class ServerPaths:
    """`state` must survive a reboot. `runtime` holds the sockets, and may be the same directory."""

    state: Path
    runtime: Path

    @property
    def api_socket(self) -> Path:
        return self.runtime / "server.sock"

    @property
    def card_records(self) -> Path:
        return self.runtime / "cards"

    @property
    def work(self) -> Path:
        """The part of the state that the server writes while it runs, possibly as another user."""
        return self.state / "server"

    @property
    def log_file(self) -> Path:
        return self.work / "serve.log"

    @property
    def is_default(self) -> bool:
        """True unless `--dir` chose the directories."""
        return self in (SYSTEM_PATHS, default_paths())


SYSTEM_PATHS = ServerPaths(Path("/var/lib/akv"), Path("/run/akv"))


def default_paths() -> ServerPaths:
    """Return the system's directories for root, and a directory in the user's cache otherwise."""
    if os.geteuid() == 0:
        return SYSTEM_PATHS
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    directory = Path(cache, "akv/server").absolute()
    return ServerPaths(directory, directory)
