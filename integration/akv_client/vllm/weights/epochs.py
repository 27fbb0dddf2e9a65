"""Keeps the KV of different weights apart in the engine's own caches.

vLLM's prefix cache and its CPU tier know a block by its tokens and its adapter's name. After an update
without a reset, a request would continue from blocks of the old weights, and store the result under the new.
"""

from __future__ import annotations

import secrets
from collections.abc import Hashable
from dataclasses import dataclass

_MAX_NAMES = 4096


@dataclass
class Epoch:
    """The requests that may share blocks in the engine's memory.

    Attributes:
        version: The weights that they all run with.
        salt: Goes into their block hashes. The first epoch after a reset has none, so that its hashes
            are those that a router expects.
        is_retired: The weights may no longer be `version`. It takes no more requests, and stores nothing.
    """

    version: object
    salt: str | None
    is_retired: bool = False


class Epochs:
    """The latest epoch of the base model and of each adapter's name."""

    def __init__(self) -> None:
        self._latest: dict[Hashable, Epoch] = {}
        self._has_forgotten = False

    def current(self, name: Hashable, version: object) -> Epoch:
        """Return the epoch for a new request, which retires an earlier one of another version."""
        epoch = self._latest.pop(name, None)
        if epoch is None:
            epoch = Epoch(version, secrets.token_hex(16) if self._has_forgotten else None)
        elif epoch.is_retired or epoch.version != version:
            epoch.is_retired = True
            epoch = Epoch(version, secrets.token_hex(16))
        self._latest[name] = epoch
        if len(self._latest) > _MAX_NAMES:
            self._latest.pop(next(iter(self._latest))).is_retired = True
            self._has_forgotten = True
        return epoch

    def latest_salt(self, name: Hashable) -> str | None:
        """Return the salt that a new request gets unless the weights have changed."""
        epoch = self._latest.get(name)
        return epoch.salt if epoch else None

    def retire_all(self) -> None:
        """Retire every epoch, because the base model has changed."""
        for epoch in self._latest.values():
            epoch.is_retired = True
