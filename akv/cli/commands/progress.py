"""The progress bar of commands that process a trace."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TypeVar

from rich.console import Console
from rich.progress import track

_Item = TypeVar("_Item")


def with_progress(items: Sequence[_Item], description: str) -> Iterable[_Item]:
    """Yield the items, and show a progress bar if stderr is a terminal."""
    console = Console(stderr=True)
    return track(items, description, console=console, transient=True) if console.is_terminal else items
