"""Finds the programs of an installation, and free ports for them to listen on."""

from __future__ import annotations

import os
import shutil
import socket
import sys
from pathlib import Path


class ProgramNotFoundError(Exception):
    """A required program is not installed."""


def find_program(name: str) -> str:
    """Return the path of a program installed next to the interpreter or on PATH.

    Raises:
        ProgramNotFoundError: The program was not found.
    """
    scripts = str(Path(sys.executable).parent)
    path = shutil.which(name, path=os.pathsep.join([scripts, os.environ.get("PATH", os.defpath)]))
    if path is None:
        raise ProgramNotFoundError(f"{name} not found in {scripts} or on PATH; run `make setup`")
    return path


def python_module(module: str, *arguments: object) -> list[str]:
    """Return the command line that runs a module with this interpreter.

    `-P` keeps the working directory out of `sys.path`, where a user's `akv.py` would hide akv's package.
    """
    return [sys.executable, "-P", "-m", module, *map(str, arguments)]


def free_port(address: str, preferred: int = 0) -> int:
    """Return `preferred` if it is free on `address`, otherwise any free TCP port, without reserving it."""
    try:
        listener = socket.create_server((address, preferred))
    except OSError:
        listener = socket.create_server((address, 0))
    with listener:
        return int(listener.getsockname()[1])
