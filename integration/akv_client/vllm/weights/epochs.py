"""Prevents requests that run with different weights from sharing blocks in vLLM's own caches.

vLLM's prefix cache and CPU tier identify a block by its tokens and adapter name, but not by the weights. If
the weights are updated without a cache reset, a request could reuse blocks that the old weights computed, and
akv would store the result under the keys of the new weights. Each change of weights therefore starts a new
epoch, whose requests get a different `cache_salt`.
"""

from __future__ import annotations

import secrets
from collections.abc import Hashable
from dataclasses import dataclass

_MAX_NAMES = 4096


@dataclass
class Epoch:
    """A period with unchanged weights. Only requests of the same epoch may share blocks in vLLM's caches.

    Attributes:
        version: Identifies the weights with which the epoch's requests run.
        salt: Mixed into the block hashes of those requests. The first epoch after startup or a cache reset
            has no salt, so that its block hashes match the hashes that a router computes.
        is_retired: True if the weights may no longer match `version`. New requests then get a new epoch, and
            the KV of this epoch's requests is no longer stored.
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
        """Return the epoch for a new request. If `version` has changed, a new epoch replaces the old epoch.

        Args:
            name: Identifies the request's adapter in vLLM's caches, or None for the base model.
            version: Identifies the current weights of the model and the adapter.
        """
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
