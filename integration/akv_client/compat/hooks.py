"""Hooks into an engine's own functions, for events that its connector interface does not report."""

from __future__ import annotations

import functools
import inspect
import pkgutil
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


def wrap(owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace `owner.name` with a function that calls `wrapper(original, *arguments, **options)`."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def wrapped(*arguments: Any, **options: Any) -> Any:
        return wrapper(original, *arguments, **options)

    is_static = isinstance(inspect.getattr_static(owner, name, None), staticmethod)
    setattr(owner, name, staticmethod(wrapped) if is_static else wrapped)


@dataclass(frozen=True)
class Patch:
    """A function of an engine that akv replaces. Only `vllm.patches` and `sglang.patches` define patches.

    Attributes:
        owner: The module or class that has the function, as "module" or "module:Class".
        name: The function's name.
        reason: An explanation of why the engine's public interfaces are not sufficient.
    """

    owner: str
    name: str
    reason: str

    def apply(self, wrapper: Callable[..., Any], target: object = None) -> None:
        """Wrap the function in `owner`, or only in `target`, an instance or subclass. See `wrap`."""
        wrap(pkgutil.resolve_name(self.owner) if target is None else target, self.name, wrapper)
