"""Finds the gateway of this machine."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from controlplane.base.server_paths import (
    SYSTEM_PATHS,
    ServerPaths,
    connection_error,
    default_paths,
    may_be_served,
)


def find_gateway(socket: Path | None, directory: Path | None) -> Path:
    """Return the absolute path of the gateway's socket.

    The socket need not exist, because an engine must start while its gateway restarts or boots.

    Args:
        socket: The value of `--socket`.
        directory: The value of `--dir`. Without either, the socket is `$AKV_GATEWAY_SOCKET`, or that of the
            user's own `akv serve`, or the system's.

    Raises:
        ValueError: Both were given, or neither and there is no sign of a gateway.
    """
    if socket and directory:
        raise ValueError("pass either --socket or --dir, not both")
    if directory:
        return ServerPaths.inside(directory).gateway_socket
    if named := socket or os.environ.get("AKV_GATEWAY_SOCKET"):
        return Path(named).absolute()
    for paths in (default_paths(), SYSTEM_PATHS):
        if may_be_served(paths.gateway_socket):
            return paths.gateway_socket
    # Only the system's gateway returns without the user's help, so it comes first.
    for paths in (SYSTEM_PATHS, default_paths()):
        if os.path.exists(paths.state) or os.path.exists(paths.runtime):
            return paths.gateway_socket
    raise ValueError("found no gateway; start `akv serve` first, or name one with --dir or --socket")


def warn_if_unreachable(socket: Path) -> None:
    """Print a warning with the fix if this user cannot connect to the gateway."""
    error = connection_error(socket)
    if error is None:
        return
    if isinstance(error, PermissionError):
        fix = "add this user to the socket's group, log in again and restart the engine"
    else:
        fix = "the engine connects once that gateway runs, so start it, or name another with --socket"
    print(
        f"akv: warning: cannot connect to {socket} ({error.strerror or error}), so nothing is cached; {fix}",
        file=sys.stderr,
    )
