"""Keeps the KV of different weights apart in the engine's own caches.

The device's prefix cache and the host pool know a block by its tokens and its adapter's name. After an update
without a reset, a request would continue from blocks of the old weights, and store the result under the new.
"""

from __future__ import annotations

import secrets
from collections.abc import Hashable
from dataclasses import dataclass

_MAX_NAMES = 4096


@dataclass
class Generation:
    """The requests that may share blocks in the engine's memory.

    Attributes:
        version: The weights that they all run with.
        salt: Goes into their block hashes. The first generation after a reset has none, so that its hashes
            are those that a router expects.
        is_retired: The weights may no longer be `version`. It takes no more requests, and stores nothing.
    """

    version: object
    salt: str | None
    is_retired: bool = False


class Generations:
    """The latest generation of the base model and of each adapter's name."""

    def __init__(self) -> None:
        self._latest: dict[Hashable, Generation] = {}
        self._has_forgotten = False

    def current(self, name: Hashable, version: object) -> Generation:
        """Return the generation for a new request, which retires an earlier one of another version."""
        generation = self._latest.pop(name, None)
        if generation is None:
            generation = Generation(version, secrets.token_hex(16) if self._has_forgotten else None)
        elif generation.is_retired or generation.version != version:
            generation.is_retired = True
            generation = Generation(version, secrets.token_hex(16))
        self._latest[name] = generation
        if len(self._latest) > _MAX_NAMES:
            self._latest.pop(next(iter(self._latest))).is_retired = True
            self._has_forgotten = True
        return generation

    def retire_all(self) -> None:
        """Retire every generation, because the base model has changed."""
        for generation in self._latest.values():
            generation.is_retired = True

    def has_stale_blocks(self) -> bool:
        """Return True if the engine's caches may hold blocks of a retired generation."""
        return any(generation.is_retired or generation.salt for generation in self._latest.values())
