"""`akv remove`: deletes a stopped cache."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, TextIO

import typer

from akv.cli.commands.errors import exit_on_error
from akv.cli.commands.options import JsonFlag, parse_path
from akv.cli.commands.stopped_status import drive_document, drive_text, remove_command
from akv.cli.launch.client_copies import find_unused_copies, remove_copies
from clustercli.output import escape_controls
from controlplane.base.units import format_bytes
from controlplane.gateway.server_paths import DIRECTORY_VARIABLE, ServerPaths
from controlplane.server.drives.saved import saved_cards
from controlplane.server.errors import ServerError
from controlplane.server.stopped_cache import (
    Removal,
    default_directories,
    is_server_directory,
    lock_stopped,
    no_cache_text,
)

_EXIT_DECLINED = 1


@exit_on_error(ServerError)
def remove(
    *,
    directory: Annotated[
        Path | None,
        typer.Option(
            "--dir",
            envvar=DIRECTORY_VARIABLE,
            parser=parse_path,
            metavar="DIR",
            help="The --dir of `akv serve` or `akv run`, if it has one.",
        ),
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Delete the files of a stopped cache, after listing them and asking for confirmation.

    Secrets, settings, the record of cleared namespaces, block devices and files that akv did not create stay.

    Exit codes: 0 removed or nothing to remove, 1 declined, 2 a server is running or another error.
    """
    defaults = default_directories()
    paths = ServerPaths.inside(directory) if directory else defaults[0]
    others = [other for other in defaults if other.state != paths.state and _has_cache(other)]
    with lock_stopped(paths):
        removal = Removal.plan(paths)
    # All caches share the copies. The engines of the other caches may be on other hosts, or in containers
    # that will start again.
    copies = [] if others or directory else find_unused_copies()
    messages = sys.stderr if as_json else sys.stdout
    for line in _describe(removal, copies, others, is_named=directory is not None):
        print(escape_controls(line), file=messages)
    if removal.inodes or copies:
        if not yes:
            _confirm(messages)
        copies = _execute(removal, copies)
        print(
            "Removed. The next start creates an empty cache in the default file, unless you name drives.",
            file=messages,
        )
    if as_json:
        deleted = [str(path) for path in (*removal.inodes, *copies)]
        kept = [drive_document(drive) | {"reason": drive.obstacle} for drive in removal.kept]
        print(json.dumps({"directory": str(paths.state), "deleted": deleted, "kept": kept}, indent=2))


def _execute(removal: Removal, copies: Sequence[Path]) -> list[Path]:
    """Delete what was listed. Return the deleted copies, without those that an engine has begun to use."""
    # The lock was released meanwhile, because an unanswered question must not keep an engine from its cache.
    with lock_stopped(removal.paths):
        if Removal.plan(removal.paths).inodes != removal.inodes:
            raise ServerError("nothing was deleted, because the cache has changed meanwhile; try again")
        removal.execute()
        unused = [copy for copy in find_unused_copies() if copy in copies]
        remove_copies(unused)
    return unused


def _has_cache(paths: ServerPaths) -> bool:
    try:
        return bool(saved_cards(paths.state))
    except ServerError:
        return False


def _describe(
    removal: Removal, copies: Sequence[Path], others: Sequence[ServerPaths], *, is_named: bool
) -> Iterator[str]:
    deleted = [drive_text(drive_document(drive)) for drive in removal.drives if drive.obstacle is None]
    deleted += map(str, removal.records)
    deleted += [f"{copy}: {format_bytes(_size_of(copy))}, a copy of the client" for copy in copies]
    kept = [f"{drive.path}: {drive.obstacle}" for drive in removal.kept]
    if removal.inodes and removal.paths.work.exists():
        kept.append(f"{removal.paths.work}: the server's keys and its record of cleared namespaces")
    kept += [f"{other.state}: another cache; see `{remove_command(str(other.state))}`" for other in others]
    yield "To delete:" if deleted else f"There is nothing to delete in {removal.paths.state}."
    if is_named and not is_server_directory(removal.paths):
        yield f"{no_cache_text(removal.paths)}."
    yield from (f"  {line}" for line in deleted)
    if kept:
        yield "To keep:"
        yield from (f"  {line}" for line in kept)


def _size_of(folder: Path) -> int:
    return sum(path.lstat().st_size for path in folder.rglob("*"))


def _confirm(messages: TextIO) -> None:
    if not sys.stdin.isatty():
        raise ServerError("nothing was deleted, because there is no terminal to ask; in a script, pass --yes")
    print("Delete these files? [y/N] ", end="", file=messages, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        print("Nothing was deleted.", file=messages)
        sys.exit(_EXIT_DECLINED)
