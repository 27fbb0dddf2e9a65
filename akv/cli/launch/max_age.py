"""Checks that a server which `akv run` has not started keeps the promise of `--max-age`."""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path

from akv.cli.launch.gateway_socket import paths_of
from akv.cli.launch.memory_tier import fetch_memory_tier
from controlplane.gateway.server_paths import ServerPaths
from controlplane.model.max_age import format_max_age, parse_max_age
from controlplane.server.drives.saved import load_drives
from controlplane.server.errors import ServerError

# The socket of an engine that must run without a cache.
NO_GATEWAY = Path("/nonexistent/akv/refused-by-max-age.sock")


def require_max_age(gateway: Path, option: str | None) -> None:
    """Raise ServerError unless the gateway's limit is at most `option`, the value of `--max-age`.

    A shorter limit keeps the promise, and causes only a warning.
    """
    if option is None:
        return
    wanted = parse_max_age(option)
    paths = paths_of(gateway)
    # Another socket in a server's directory belongs to another gateway.
    limit = _limit_of(paths) if gateway in (paths.gateway_socket, paths.bound_gateway_socket) else None
    if wanted and limit is None:
        raise ServerError(
            f"--max-age {option} cannot be checked, because no `akv serve` answers in {paths.runtime}; give "
            "the limit to that gateway and omit it here, or pass --dir and --drive for a cache of its own"
        )
    if wanted and not 0 < (limit or 0) <= wanted:
        raise ServerError(
            f"the server in {paths.runtime} has --max-age {format_max_age(limit or 0)}, so it would keep "
            f"blocks for longer than {option}; restart that server with the limit, stop its engines if "
            "`akv run` has started it, or pass another --dir"
        )
    if limit and limit != wanted:
        print(
            f"akv: warning: the running server keeps its --max-age {format_max_age(limit)}", file=sys.stderr
        )


def _limit_of(paths: ServerPaths) -> int | None:
    """Return the server's limit, or else the one that its next start has. None is unknown."""
    if tier := fetch_memory_tier(paths):
        return tier.max_age_seconds
    with suppress(ServerError):
        saved = load_drives(paths.state)
        if saved.cards or saved.max_age:
            return saved.max_age
    return None
