"""`akv run`: starts an engine with akv as its KV cache."""

from __future__ import annotations

import os
import stat
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer
from akv_client.attach.engines import AttachError, is_script, parse_option_words
from akv_client.attach.folder import publish_client_folder
from akv_client.attach.launcher import check_launch, prepare_command

from akv.cli.commands.errors import exit_on_error
from akv.cli.commands.options import (
    MAX_SIZE,
    discard_blocks_option,
    gateway_directory_option,
    gateway_socket_option,
    max_age_option,
    memory_tier_option,
    parse_path,
    size_option,
)
from akv.cli.launch.client_copies import cached_folder, temporary_folders
from akv.cli.launch.container import docker_line
from akv.cli.launch.gateway_socket import choose_gateway, find_gateway, paths_of, warn_if_unreachable
from akv.cli.launch.max_age import require_max_age
from akv.cli.launch.server import CacheSpace, provide_gateway
from controlplane.base.output import ignore_stderr_errors
from controlplane.base.trusted_paths import make_trusted_directory, resolve_trusted
from controlplane.server.automatic.client import is_automatic
from controlplane.server.drives.listing import MIN_CAPACITY
from controlplane.server.errors import ServerError


@exit_on_error(ServerError)
def run(  # noqa: PLR0913
    command: Annotated[
        list[str],
        typer.Argument(
            metavar="COMMAND", help="`vllm serve ...`, `sglang serve ...` or `python SCRIPT ...`."
        ),
    ],
    *,
    drives: Annotated[
        list[Path] | None,
        typer.Option(
            "--drive",
            parser=parse_path,
            metavar="DRIVE",
            help="Directory, file or blank block device for the cache that akv starts; repeatable. "
            "Default: the drives of the last run, or a file of up to 64G.",
        ),
    ] = None,
    capacity: Annotated[
        int | None,
        size_option(
            MIN_CAPACITY,
            MAX_SIZE,
            "Space to use of each drive, such as 500G. Default: as in the last run, or as for `akv serve`.",
        ),
    ] = None,
    discard_blocks: Annotated[str | None, discard_blocks_option()] = None,
    memory_tier: Annotated[str | None, memory_tier_option()] = None,
    max_age: Annotated[str | None, max_age_option()] = None,
    option_words: Annotated[
        list[str] | None,
        typer.Option(
            "--option",
            "-o",
            metavar="NAME=VALUE",
            help="Connector option, such as namespace=chat; repeatable.",
        ),
    ] = None,
    directory: Annotated[Path | None, gateway_directory_option()] = None,
    socket: Annotated[Path | None, gateway_socket_option()] = None,
    print_docker: Annotated[
        bool, typer.Option("--print-docker", help="Print a `docker run` line for COMMAND instead.")
    ] = False,
    image: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Image for --print-docker. Default: the engine's official one."),
    ] = None,
) -> None:
    """Run an engine with akv as its KV cache. Nothing is installed in the engine's environment.

    If no server is running, installed or named, akv starts one, which stops after the last engine. The next
    run finds its blocks again.

    The engine replaces this process, so it receives signals directly and sets the exit code. akv exits with 2
    if the engine's release is unsupported, a flag conflicts with akv, or the server cannot start.
    """
    ignore_stderr_errors()
    if image and not print_docker:
        raise AttachError("--image needs --print-docker")
    options = parse_option_words(option_words or [])
    if "socket" in options:
        raise AttachError("name the gateway's socket with --socket, not with --option")
    absolute = [drive.absolute() for drive in drives or []]
    space = CacheSpace(absolute, capacity, discard_blocks, memory_tier, max_age)
    if max_age and "port" in options:
        raise AttachError("--max-age cannot be checked through the option port, so give it to that gateway")
    if (space.is_given or memory_tier) and (print_docker or "port" in options):
        other = "--print-docker" if print_docker else "the option port"
        misplaced = "the drives and --capacity" if space.is_given else "--memory-tier"
        raise AttachError(f"{other} needs a running `akv serve`, so give {misplaced} to that")
    if print_docker and is_script(command):
        raise AttachError("--print-docker needs an engine's command, such as `vllm serve MODEL`")
    prepare_command(command, options)  # Reject an invalid command first, before any file is created.
    if print_docker:
        gateway = None if "port" in options else _lasting_gateway(socket, directory, max_age)
        folder = _publish_client().with_name("current")
        print(docker_line(command, option_words or [], image, folder, gateway))
        return
    choice = None if "port" in options else choose_gateway(socket, directory, wants_server=space.is_given)
    engine = check_launch(command, options, _publish_client())
    if choice is not None:
        engine.environment["AKV_GATEWAY_SOCKET"] = str(provide_gateway(choice, space))
    engine.execute()


def _lasting_gateway(socket: Path | None, directory: Path | None, max_age: str | None) -> Path:
    """Find the gateway for a container, which cannot keep an automatic server running."""
    gateway = find_gateway(socket, directory)
    if is_automatic(paths_of(gateway)):
        raise AttachError("the running server stops with the engines of `akv run`; start `akv serve` first")
    require_max_age(gateway, max_age)
    warn_if_unreachable(gateway)
    return gateway


def _publish_client() -> Path:
    """Publish the client in the user's cache, or in a private temporary folder if the cache is unusable."""
    cache = cached_folder()
    try:
        return _publish_in(cache)
    except OSError as error:
        for folder in temporary_folders():
            with suppress(OSError):
                return _publish_in(_private_folder(folder))
        raise AttachError(
            f"cannot put akv's client into {cache}: {error}; set XDG_CACHE_HOME to another directory"
        ) from None


def _publish_in(parent: Path) -> Path:
    make_trusted_directory(parent)
    if os.statvfs(parent).f_flag & os.ST_NOEXEC:
        raise OSError("the client's library cannot be loaded from a file system that is mounted noexec")
    return publish_client_folder(parent)


def _private_folder(name: Path) -> Path:
    """Create this user's temporary folder. Its name is fixed, so that restarts leave only one copy."""
    folder = resolve_trusted(name.parent) / name.name
    with suppress(FileExistsError):
        folder.mkdir(0o700)
    status = folder.lstat()
    if stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid():
        return folder
    return Path(tempfile.mkdtemp(prefix=f"{folder.name}-", dir=folder.parent))  # Another user took the name.
