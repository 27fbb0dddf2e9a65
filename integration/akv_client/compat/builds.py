"""Examines the code of the installed engine, which a version such as "0.35.1.dev200" does not determine.

An interface is written as "module:name" or "module:Class.attribute".
"""

from __future__ import annotations

import dis
import importlib
import inspect
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from types import ModuleType

from akv_client.compat.hooks import Patch
from akv_client.compat.releases import TESTED_RELEASES


class MissingInterfaceError(ImportError):
    """The engine's build lacks a module, class, function or attribute that akv needs."""

    def __init__(self, engine: str, missing: str) -> None:
        super().__init__(
            f"akv needs {missing}, which this build of {engine} lacks; "
            f"use a published release of {engine} {TESTED_RELEASES[engine]}"
        )


def members(owner: str, *names: str) -> list[str]:
    """Return the interfaces with these names in a "module" or a "module:Class"."""
    separator = "." if ":" in owner else ":"
    return [owner + separator + name for name in names]


def patched_functions(patches: ModuleType) -> list[str]:
    """Return the interfaces that the patches of a module replace."""
    found = [patch for patch in vars(patches).values() if isinstance(patch, Patch)]
    return [interface for patch in found for interface in members(patch.owner, patch.name)]


def has_interface(interface: str) -> bool:
    """Import the interface's module, and return True if the interface exists."""
    module, _, path = interface.partition(":")
    name, _, attribute = path.partition(".")
    try:
        found = getattr(importlib.import_module(module), name, None)
    except ModuleNotFoundError as error:
        if not module.startswith(str(error.name)):
            raise  # The module exists, but one of its dependencies is not installed.
        return False
    if found is None:
        return False
    if not attribute or hasattr(found, attribute):
        return True
    return any(_has_instance_attribute(cls, attribute) for cls in inspect.getmro(found))


def _has_instance_attribute(cls: type, name: str) -> bool:
    """Return True if a class declares the attribute as a field, or assigns the attribute in a method."""
    if name in inspect.get_annotations(cls):
        return True
    methods = [inspect.unwrap(member).__code__ for member in vars(cls).values() if inspect.isfunction(member)]
    return any(
        instruction.opname == "STORE_ATTR" and instruction.argval == name
        for code in methods
        if name in code.co_names
        for instruction in dis.get_instructions(code)
    )


def require_interfaces(engine: str, interfaces: Iterable[str]) -> None:
    """Raise `MissingInterfaceError` with the names of all interfaces that the engine lacks."""
    if missing := [interface.partition(":")[2] for interface in interfaces if not has_interface(interface)]:
        raise MissingInterfaceError(engine, ", ".join(missing))


@contextmanager
def importing_from(engine: str) -> Iterator[None]:
    """Convert a failed import from the engine's package to `MissingInterfaceError`."""
    try:
        yield
    except ImportError as error:
        if str(error.name).partition(".")[0] != engine.lower():
            raise
        raise MissingInterfaceError(engine, f"an import ({error})") from error
