"""Detects traffic that a cache cannot help: prompts that are too short, or that never share a prefix."""

from __future__ import annotations

from collections.abc import Hashable

_MIN_SHORT_PROMPTS = 2
_MIN_UNREPEATED_PROMPTS = 5
# Once prefixes have repeated, a run of other prompts is reported only if it is as long as all earlier
# traffic, or this long.
_MAX_PATIENCE = 100
_MAX_REMEMBERED_PREFIXES = 10_000


class Repeats:
    """Counts the prompts since a prefix that is long enough to restore was last repeated."""

    def __init__(self) -> None:
        self._prompts = 0
        self._patience = 0
        self._short = 0
        self._unrepeated = 0
        self._prefixes: set[Hashable] = set()

    @property
    def short_prompts(self) -> int:
        """The number of prompts that were too short, or 0 unless they explain why nothing is restored."""
        are_many = self._short >= max(_MIN_SHORT_PROMPTS, self._patience)
        return self._short if are_many and self._short > self._unrepeated else 0

    @property
    def unrepeated_prompts(self) -> int:
        """The number of long prompts with a new prefix, or 0 unless they explain why nothing is restored."""
        return self._unrepeated if self._unrepeated >= max(_MIN_UNREPEATED_PROMPTS, self._patience) else 0

    def add_short(self) -> None:
        self._prompts += 1
        self._short += 1

    def add_long(self, prefix: Hashable, *, was_cached: bool) -> None:
        """Count a prompt that is long enough to restore.

        Args:
            prefix: Identifies the prompt's shortest restorable prefix. A prefix that comes again has repeated
                even if it missed, as it does in a cache that is too small.
            was_cached: The engine or akv had that prefix.
        """
        self._prompts += 1
        if was_cached or prefix in self._prefixes:
            self._patience = min(self._prompts, _MAX_PATIENCE)
            self._short = 0
            self._unrepeated = 0
        else:
            self._unrepeated += 1
        if len(self._prefixes) >= _MAX_REMEMBERED_PREFIXES:
            self._prefixes.clear()
        self._prefixes.add(prefix)
