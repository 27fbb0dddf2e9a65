"""Attaches the fleet's engines to the cache through `akv-run`, and predicts which commands it will refuse.

This is the only module of the fleet that imports the client.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from akv_client.attach.engines import ENGINES, AttachError, attach, find_engine, parse_option_words
from akv_client.attach.folder import PROGRAM, publish_client_folder
from akv_client.attach.launcher import EXIT_REFUSED
from akv_client.compat.releases import TESTED_RELEASES, is_accepted

from controlplane.base.files import claim_directory

# Subdirectory of `engines_dir` for akv's client. Engine names cannot start with a dot, so none can collide.
_CLIENTS = ".client"
_REFUSAL_PREFIX = "akv: "
_ENGINES = {engine.package: engine for engine in ENGINES}


def usual_command(engine: str) -> tuple[str, ...] | None:
    """Return the command that serves a model with the named engine, or None if akv has no connector."""
    known = _ENGINES.get(engine)
    return None if known is None else (known.package, known.subcommands[0])


def starts_engine(command: Sequence[str]) -> bool:
    """Return True if `akv-run` recognizes `command` as starting a supported engine."""
    try:
        find_engine(command)
    except AttachError:
        return False
    return True


def command_problem(command: Sequence[str], options: Mapping[str, str], version: str = "") -> str | None:
    """Return the reason for which `akv-run` would refuse a command or its connector options, or None.

    Args:
        command: The engine's program and its arguments.
        options: The connector's options.
        version: The engine's release, if it is known.
    """
    try:
        attach(command, parse_option_words(_option_words(options)), version=version)
    except AttachError as error:
        return str(error)
    return None


def release_problem(engine: str, version: str, environment: Mapping[str, str]) -> str | None:
    """Return the reason for which an engine's connector would refuse a release, or None.

    Args:
        engine: The engine's name. If akv has no connector for the engine, the result is None.
        version: The engine's release.
        environment: The engine's environment variables, which can allow an untested release.
    """
    known = _ENGINES.get(engine)
    if known is None or is_accepted(known.name, version, environment):
        return None
    return f"{engine} {version} cannot use the cache, which supports {TESTED_RELEASES[known.name]}"


def publish_client(engines_dir: Path) -> Path:
    """Copy this release of akv's client to a folder under `engines_dir`, and return the folder.

    `engines_dir` is used because its file system must already allow loading native code, and because an
    upgrade of the agent leaves the directory unchanged. The call blocks.

    Raises:
        OSError: The folder cannot be written.
    """
    claim_directory(engines_dir, "engines_dir", 0o755)
    return publish_client_folder(engines_dir / _CLIENTS)


def attached_command(command: Sequence[str], options: Mapping[str, str], client: Path) -> tuple[str, ...]:
    """Wrap `command` in the `akv-run` of the folder `client`, which execs the engine with the connector."""
    # Use the base interpreter, because an upgrade may delete the agent's virtual environment while the shard
    # waits for its weights.
    python = os.path.realpath(sys.executable)
    flags = [f"--option={word}" for word in _option_words(options)]
    return (python, "-E", "-S", str(client / PROGRAM), *flags, *command)


def refusal(exit_code: int | None, output: str) -> str | None:
    """Return `akv-run`'s error if a shard's exit code and output show a refusal to start, otherwise None."""
    last_line = output.rstrip().rpartition("\n")[2]
    return last_line if exit_code == EXIT_REFUSED and last_line.startswith(_REFUSAL_PREFIX) else None


def _option_words(options: Mapping[str, str]) -> list[str]:
    return [f"{name}={value}" for name, value in sorted(options.items())]
