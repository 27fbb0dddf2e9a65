"""Finds the programs of an installation, and free ports for them to listen on."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import sys
from pathlib import Path
from typing import NoReturn

NATIVE_PROGRAMS = ("akv-softcard", "akv-nvme")
# The native programs lie in a package, because an installer may put its folder of commands anywhere.
NATIVE_DIRECTORY = Path(__file__).parents[2] / "akv/libexec"


class ProgramNotFoundError(Exception):
    """A required program is not installed."""


def find_program(name: str) -> str:
    """Return the path of one of `NATIVE_PROGRAMS`, or of another program next to the interpreter or on PATH.

    Raises:
        ProgramNotFoundError: The program was not found.
    """
    if name in NATIVE_PROGRAMS:
        program = NATIVE_DIRECTORY / name
        if not os.access(program, os.X_OK):
            raise ProgramNotFoundError(
                f"{program} is missing or not executable; reinstall akv on a file system without noexec, or "
                "run `make setup` in a clone"
            )
        return str(program)
    scripts = str(Path(sys.executable).parent)
    path = shutil.which(name, path=os.pathsep.join([scripts, os.environ.get("PATH", os.defpath)]))
    if path is None:
        raise ProgramNotFoundError(f"{name} not found in {scripts} or on PATH; run `make setup`")
    return path


def resolve_command(name: str) -> str:
    """Return the path of one of `NATIVE_PROGRAMS`, which need not be on PATH, or else the name itself."""
    return str(NATIVE_DIRECTORY / name) if name in NATIVE_PROGRAMS else name


def exec_softcard() -> NoReturn:
    """Run the command `akv-softcard`."""
    _exec_native("akv-softcard")


def exec_nvme() -> NoReturn:
    """Run the command `akv-nvme`."""
    _exec_native("akv-nvme")


def _exec_native(name: str) -> NoReturn:
    # Python ignores these signals. Restore the defaults, or they would stay ignored across exec.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    program = NATIVE_DIRECTORY / name
    try:
        os.execv(program, [name, *sys.argv[1:]])  # noqa: S606 - no shell is wanted
    except OSError as error:
        sys.exit(f"{name}: cannot run {program}: {error.strerror}; reinstall akv")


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
