"""Hooks into an engine's own functions, for events that its connector interface does not report."""

from __future__ import annotations

import functools
import inspect
import pkgutil
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


def wrap(owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function of a class, module or object. `wrapper` gets the original before the arguments."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def wrapped(*arguments: Any, **options: Any) -> Any:
        return wrapper(original, *arguments, **options)

    is_static = isinstance(inspect.getattr_static(owner, name, None), staticmethod)
    setattr(owner, name, staticmethod(wrapped) if is_static else wrapped)


@dataclass(frozen=True)
class Patch:
    """A function of an engine that akv replaces. Only `vllm_patches` and `sglang_patches` define patches.

    Attributes:
        owner: The module or class that has the function, as "module" or "module:Class".
        name: The function's name.
        reason: What akv needs, and no public interface of the engine offers.
    """

    owner: str
    name: str
    reason: str

    def apply(self, wrapper: Callable[..., Any], target: object = None) -> None:
        """Replace the function as `wrap` does: in the owner, or only in its instance or subclass `target`."""
        wrap(pkgutil.resolve_name(self.owner) if target is None else target, self.name, wrapper)
