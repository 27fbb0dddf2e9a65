"""Finds the files of a Python package as the import system does, without importing the package."""

from __future__ import annotations

import importlib.util
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from types import ModuleType

EXECUTABLE_SUFFIXES = (".py", ".pyc", ".so")
# The sources and binaries of kernels, which an engine compiles or loads when it first needs them.
_KERNEL_SUFFIXES = (
    *(".c", ".cc", ".cpp", ".cu", ".cuh", ".h", ".hip", ".hpp", ".inc", ".inl", ".jinja", ".jinja2"),
    *(".co", ".cubin", ".fatbin", ".hsaco", ".ll", ".metal", ".ptx", ".s"),
)
_DATA_SUFFIXES = (
    *(".cfg", ".csv", ".ini", ".json", ".toml", ".txt", ".yaml", ".yml"),
    *(".bin", ".npy", ".npz", ".pkl", ".pt", ".safetensors"),
)


def list_package(name: str) -> dict[str, str]:
    """List the files that can determine what a top-level package or module computes.

    Caches, logs, hidden files and the backups of editors are omitted, because they differ between equal
    installations.

    Returns:
        The files' paths, by names that do not depend on the package's location. Empty if there is no such
        package.
    """
    directories, origin = _locate(name)
    if not directories:
        return {"": _archive_of(origin) or origin} if origin else {}
    # Any directory on `sys.path` is a namespace package, and may hold checkpoints or data sets.
    suffixes = EXECUTABLE_SUFFIXES + _KERNEL_SUFFIXES + (_DATA_SUFFIXES if origin else ())
    files: dict[str, str] = {}
    for directory in reversed(directories):  # An earlier directory shadows the later ones.
        if archive := _archive_of(directory):
            files[os.path.basename(archive)] = archive
        else:
            files.update(_walk(directory, "", suffixes, frozenset()))
    return files | _redirected_modules(name, directories)


def _locate(name: str) -> tuple[list[str], str | None]:
    """Return a package's directories, and the file that its import executes."""
    module = sys.modules.get(name)
    if isinstance(module, ModuleType) and vars(module).get("__file__"):
        return list(vars(module).get("__path__", ())), module.__file__
    try:
        spec = importlib.util.find_spec(name)
    except (ImportError, ValueError):
        return [], None
    # A name that only matches some directory is no package, unless the process has imported it.
    if spec is None or not (spec.has_location or module):
        return [], None
    return list(spec.submodule_search_locations or ()), spec.origin if spec.has_location else None


def _archive_of(path: str) -> str | None:
    """Return the zip file that contains `path`, or None if the path is not in such a file."""
    return next((str(parent) for parent in Path(path).parents if os.path.isfile(parent)), None)


def _walk(
    directory: str, prefix: str, suffixes: tuple[str, ...], ancestors: frozenset[int]
) -> Iterator[tuple[str, str]]:
    try:
        status = os.stat(directory)
        entries = {entry.name: entry for entry in os.scandir(directory)}
    except (FileNotFoundError, PermissionError):  # The engine cannot import from this directory either.
        return
    identity = hash((status.st_dev, status.st_ino))
    if identity in ancestors:  # A loop of symbolic links.
        return
    for name, entry in entries.items():
        is_compiled_copy = name.endswith(".pyc") and name[:-1] in entries
        if name.startswith(".") or name == "__pycache__" or is_compiled_copy:
            continue
        if entry.is_dir():
            yield from _walk(entry.path, f"{prefix}{name}/", suffixes, ancestors | {identity})
        elif (name.endswith(suffixes) or ".so." in name) and entry.is_file():
            yield prefix + name, entry.path


def _redirected_modules(package: str, directories: Sequence[str]) -> dict[str, str]:
    """Return the files of the package's modules that an import hook has loaded from another directory."""
    inside = tuple(os.path.join(directory, "") for directory in directories)
    files = {}
    for name, module in sys.modules.copy().items():
        if name.startswith(f"{package}.") and isinstance(module, ModuleType):
            file = vars(module).get("__file__")
            is_alias = vars(module).get("__name__") != name
            if file and not is_alias and not file.startswith(inside):
                files[name] = file
    return files


def recorded_packages(record: str) -> set[str]:
    """Return the top-level packages and modules in the text of a distribution's RECORD file."""
    entries = {line.partition(",")[0].partition("/")[0] for line in record.splitlines()}
    names = {
        entry.partition(".")[0] for entry in entries if "." not in entry or entry.endswith((".py", ".so"))
    }
    # The import hook of an editable installation contains paths, and computes nothing.
    return {name for name in names if name.isidentifier() and "_editable" not in name} - {"__pycache__"}


def is_installed(name: str) -> bool:
    """Return True if a package came from a wheel, unlike an editable one or a directory on `PYTHONPATH`."""
    directories, origin = _locate(name)
    location = Path(directories[0] if directories else origin or "")
    line_start = f"\n{location.name}{'/' if directories else ','}".encode()
    for record in location.parent.glob("*.dist-info/RECORD"):
        with suppress(OSError):
            if line_start in b"\n" + record.read_bytes():
                return True
    return False
