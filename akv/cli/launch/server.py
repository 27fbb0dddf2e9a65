"""Provides the server for the engine of `akv run`, and tells the user where the cache is."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from akv.cli.launch.gateway_socket import GatewayChoice, paths_of, warn_if_unreachable
from akv.cli.launch.max_age import NO_GATEWAY, require_max_age
from akv.cli.launch.memory_tier import configured_memory_tier, describe_memory_tier, fetch_memory_tier
from controlplane.base.programs import python_module
from controlplane.base.units import format_bytes
from controlplane.gateway.server_paths import ServerPaths, default_paths
from controlplane.model.max_age import format_max_age
from controlplane.server.automatic.client import ensure_server, join_server
from controlplane.server.drives.plan import CARD_FILE, CardSpec
from controlplane.server.drives.saved import load_drives, saved_cards
from controlplane.server.drives.unused_file import describe_unused_file
from controlplane.server.errors import ServerError
from controlplane.server.unattended import is_unattended


@dataclass(frozen=True, slots=True)
class CacheSpace:
    """The options of `akv run` for the server that it starts.

    Attributes:
        drives: The values of `--drive`, as absolute paths.
        capacity: The value of `--capacity`, in bytes.
        tokens: The value of `--discard-blocks`.
        memory_tier: The value of `--memory-tier`.
        max_age: The value of `--max-age`.
    """

    drives: Sequence[Path]
    capacity: int | None
    tokens: str | None = None
    memory_tier: str | None = None
    max_age: str | None = None

    @property
    def is_given(self) -> bool:
        """True if the user chose the drives or their capacity."""
        return bool(self.drives or self.capacity)


def provide_gateway(choice: GatewayChoice, space: CacheSpace) -> Path:
    """Start or join an automatic server if the engine needs one, and warn if the gateway is unreachable.

    Returns:
        The socket for the engine.

    Raises:
        ServerError: The server cannot start, or the existing server has other drives than `space`, or keeps
            blocks for longer.
    """
    gateway, may_start = choice
    paths = paths_of(gateway)
    if not may_start:
        join_server(paths)
    elif _ensure_server(paths, space):
        _print_location(paths)
        _print_limits(paths, space)
        return gateway
    try:
        require_max_age(gateway, space.max_age)
    except ServerError as error:
        if not is_unattended():
            raise
        # A restart of the service would not help, and the engine must not store its blocks there.
        print(f"akv: warning: nothing is cached, because {error}", file=sys.stderr)
        return NO_GATEWAY
    if space.is_given:
        try:
            _compare_with_server(paths, space)
        except ServerError as error:
            # The server may have refused the same options of another engine, and a restart would not help.
            if not is_unattended():
                raise
            print(f"akv: warning: {error}", file=sys.stderr)
    if space.memory_tier and space.memory_tier != configured_memory_tier(paths):
        print(
            "akv: warning: the running server keeps its memory tier, so --memory-tier has no effect",
            file=sys.stderr,
        )
    warn_if_unreachable(gateway)
    return gateway


def _ensure_server(paths: ServerPaths, space: CacheSpace) -> bool:
    options = [] if paths == default_paths() else [f"--dir={paths.state}"]
    if space.capacity:
        options.append(f"--capacity={space.capacity}")
    if space.memory_tier:
        options.append(f"--memory-tier={space.memory_tier}")
    if space.max_age:
        options.append(f"--max-age={space.max_age}")
    if space.tokens:
        options.append(f"--discard-blocks={space.tokens}")
    if is_unattended():
        options.append("--unattended")
    command = python_module("akv.cli", "serve", "--automatic", *options, *space.drives)
    return ensure_server(paths, command, space.drives)


def _print_location(paths: ServerPaths) -> None:
    cards = saved_cards(paths.state)
    if not cards:  # The server's settings name the cards of a cluster.
        return
    size = format_bytes(sum(card.capacity for card in cards))
    print(
        f"akv: the cache is in {_drive_names(cards)}, and may take up to {size}; --drive and --capacity "
        "change that",
        file=sys.stderr,
    )
    if note := describe_unused_file(paths.state, cards):
        print(f"akv: {note}", file=sys.stderr)


def _print_limits(paths: ServerPaths, space: CacheSpace) -> None:
    if tier := fetch_memory_tier(paths):
        print(f"akv: memory: {describe_memory_tier(tier)}", file=sys.stderr)
    if max_age := load_drives(paths.state).max_age:
        print(f"akv: maximum age: {format_max_age(max_age)}, until --max-age off", file=sys.stderr)
    elif space.max_age not in (None, "off"):
        print("akv: warning: nothing is cached until --discard-blocks confirms --max-age", file=sys.stderr)


def _compare_with_server(paths: ServerPaths, space: CacheSpace) -> None:
    """Raise ServerError if an existing server has other drives. Warn if only its capacity differs."""
    cards = saved_cards(paths.state)
    if not cards:
        raise ServerError(
            f"--drive and --capacity do not apply, because the engine uses the gateway in {paths.runtime}; "
            "omit them, or pass another --dir for a cache of its own"
        )
    in_use = {os.path.realpath(drive.path) for card in cards for drive in card.drives}
    named = {os.path.realpath(path / CARD_FILE if path.is_dir() else path) for path in space.drives}
    if named and named != in_use:
        raise ServerError(
            f"--drive differs from the drives of the server in {paths.runtime}, which uses "
            f"{_drive_names(cards)}; omit --drive, stop that server or its engines, or pass another --dir"
        )
    other = next((card for card in cards if card.drive_capacity != space.capacity), None)
    if space.capacity and other:
        print(
            f"akv: warning: the running server keeps its size of {format_bytes(other.drive_capacity)} per "
            "drive; to apply --capacity, stop that server or its engines, and start it with the option",
            file=sys.stderr,
        )


def _drive_names(cards: Sequence[CardSpec]) -> str:
    return ", ".join(str(drive.path) for card in cards for drive in card.drives)
