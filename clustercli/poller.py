"""Repeats a call to the cluster service across transient errors."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import typer

from clustercli.call import CallError
from clustercli.output import escape_controls

T = TypeVar("T")


class Poller:
    """Suppresses transient call errors, and prints each error unless it repeats the previous error."""

    def __init__(self) -> None:
        self._last_error: str | None = None

    def fetch(self, operation: Callable[[], T]) -> T | None:
        """Return the operation's result, or None after a transient error. Other errors propagate."""
        try:
            response = operation()
        except CallError as error:
            if not error.transient:
                raise
            if str(error) != self._last_error:
                typer.echo(escape_controls(f"clustercli: {error}"), err=True)
            self._last_error = str(error)
            return None
        self._last_error = None
        return response
