"""Finds the gateway of this machine."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import NamedTuple

from controlplane.gateway.server_paths import (
    DIRECTORY_VARIABLE,
    SYSTEM_PATHS,
    ServerPaths,
    connection_error,
    default_paths,
    is_serving,
    link_of_socket,
)

_ENABLED_UNIT = Path("/etc/systemd/system/multi-user.target.wants/akv-serve.service")
_JOIN_GROUP = "add this user to the socket's group, log in again and restart the engine"


class GatewayChoice(NamedTuple):
    """A gateway's socket, and whether `akv run` may start the gateway's server if none is running."""

    socket: Path
    may_start: bool


class NoGatewayError(ValueError):
    """No gateway is named, running or installed."""


def find_gateway(socket: Path | None, directory: Path | None) -> Path:
    """Return the absolute path of the gateway's socket.

    The socket need not exist, because an engine must be able to start before its gateway. If both arguments
    are None, the search order is `$AKV_GATEWAY_SOCKET`, `$AKV_DIR`, the user's own `akv serve`, and the
    system's gateway.

    Args:
        socket: The value of `--socket`.
        directory: The value of `--dir`.

    Raises:
        ValueError: Both arguments were given.
        NoGatewayError: No gateway is specified, running or installed.
        PermissionError: This user may not use the only socket that was found.
    """
    if socket and directory:
        raise ValueError("pass either --socket or --dir, not both")
    if directory:
        return ServerPaths.inside(directory).gateway_socket
    if named := socket or os.environ.get("AKV_GATEWAY_SOCKET"):
        return Path(named).absolute()
    if named := os.environ.get(DIRECTORY_VARIABLE):
        return ServerPaths.inside(Path(named)).gateway_socket
    return _find_unnamed_gateway()


def _find_unnamed_gateway() -> Path:
    """Return the socket of a gateway that is running or will start automatically.

    Files left by a stopped `akv serve` are ignored. The next server may run as another user, and the engine
    would then wait forever on the wrong socket.
    """
    for paths in (default_paths(), SYSTEM_PATHS):
        if is_serving(paths):
            return paths.gateway_socket
    system_socket = SYSTEM_PATHS.gateway_socket
    if _is_installed():
        return system_socket
    if isinstance(connection_error(system_socket), PermissionError):
        raise PermissionError(
            f"no permission to use {system_socket}; start `akv serve` first, or {_JOIN_GROUP}"
        )
    choices = f"--dir {SYSTEM_PATHS.runtime} for root's"
    if default_paths() != SYSTEM_PATHS:
        choices += f", or --dir {default_paths().runtime} for your own"
    raise NoGatewayError(
        "found no running gateway; start `akv serve` first, or name the gateway with --socket or --dir "
        f"({choices})"
    )


def _is_installed() -> bool:
    mounted_into_container = os.path.ismount(SYSTEM_PATHS.runtime)
    return os.path.exists(_ENABLED_UNIT) or mounted_into_container


def choose_gateway(socket: Path | None, directory: Path | None, *, wants_server: bool) -> GatewayChoice:
    """Choose the gateway for `akv run`.

    A named or installed gateway may be starting, or may belong to another user, so the engine waits for it. A
    named directory in which `akv run` has started a server before is an exception.

    Args:
        socket: As for `find_gateway`.
        directory: As for `find_gateway`.
        wants_server: The user has described the server to start, which then also starts in a named directory.
    """
    own = default_paths().gateway_socket
    try:
        gateway = find_gateway(socket, directory)
    except NoGatewayError:
        return GatewayChoice(own, may_start=True)
    except PermissionError:
        problem = f"no permission to use {SYSTEM_PATHS.gateway_socket}"
        print(f"akv: warning: {problem}; to share that cache, {_JOIN_GROUP}", file=sys.stderr)
        return GatewayChoice(own, may_start=True)
    names_socket = bool(socket or (not directory and os.environ.get("AKV_GATEWAY_SOCKET")))
    if names_socket or (gateway == SYSTEM_PATHS.gateway_socket and _is_installed()):
        return GatewayChoice(gateway, may_start=False)
    if directory or os.environ.get(DIRECTORY_VARIABLE):
        had_automatic_server = os.path.exists(paths_of(gateway).engines_lock)
        return GatewayChoice(gateway, may_start=wants_server or had_automatic_server)
    return GatewayChoice(gateway, may_start=gateway == own)


def paths_of(gateway: Path) -> ServerPaths:
    """Return the directories that the server of a gateway's socket has, if the server is an `akv serve`."""
    link = link_of_socket(gateway) or gateway
    return SYSTEM_PATHS if link == SYSTEM_PATHS.gateway_socket else ServerPaths.inside(link.parent)


def warn_if_unreachable(socket: Path) -> None:
    """Print a warning with the fix if this user cannot connect to the gateway."""
    paths = paths_of(socket)
    error = connection_error(paths.reachable_gateway_socket if socket == paths.gateway_socket else socket)
    if error is None:
        return
    if isinstance(error, PermissionError):
        fix = _JOIN_GROUP
    else:
        fix = (
            "the engine waits for this socket only, so start its gateway. To have `akv run` start a server "
            "in the directory of --dir or AKV_DIR, add --drive"
        )
    print(
        f"akv: warning: cannot connect to {socket} ({error.strerror or error}), so nothing is cached; {fix}",
        file=sys.stderr,
    )
