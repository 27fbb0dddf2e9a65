"""Keeps an engine's fingerprint true across weight updates."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from akv_client.connector.keys import fingerprint, fingerprint_parts


class WeightChecksum(NamedTuple):
    """A worker's checksum of its weights after the given number of resets."""

    resets: int
    rank: int
    value: bytes


class EngineFingerprint:
    """The fingerprint that prefixes an engine's keys. It does no I/O.

    vLLM resets its connector both for a sleep and before a weight update, and reports neither the reason nor
    the update. After a reset the fingerprint is therefore unknown until the workers have checksummed their
    weights. It stays the same if the weights did, and otherwise covers the new checksums.

    Args:
        description: Everything that shapes the KV at startup, by the name of its part.
        checksums: The checksums of the weights at startup, by rank.
        workers: The number of ranks.

    Attributes:
        value: The fingerprint, or None while it is unknown.
        parts: A short digest of each part of the last known fingerprint.
    """

    def __init__(
        self, description: Mapping[str, object], checksums: Mapping[int, bytes], workers: int
    ) -> None:
        self._description = description
        self._startup_checksums = checksums
        self._workers = workers
        self._resets = 0
        self._check_wanted = False
        self._check_sent = False
        self._checksums: dict[int, bytes] = {}
        self.value: bytes | None = fingerprint(description)
        self.parts = fingerprint_parts(description)

    def reset(self) -> None:
        """Forget the fingerprint, because the weights may change before the next request."""
        self.value = None
        self._resets += 1
        self._check_wanted = False
        self._check_sent = False
        self._checksums = {}

    def request_check(self) -> None:
        """Note that a request waits for the fingerprint, which means that any update is over."""
        self._check_wanted = True

    def take_check(self) -> int | None:
        """Hand out a requested weight check, once per reset.

        Returns:
            The number of resets, which the workers quote in their `WeightChecksum`, or None if no check is
            due.
        """
        if self._check_sent or not self._check_wanted:
            return None
        self._check_sent = True
        return self._resets

    def add_checksum(self, checksum: WeightChecksum) -> bool:
        """Record a worker's answer, and return True if it makes the fingerprint known."""
        if checksum.resets != self._resets:
            return False
        self._checksums[checksum.rank] = checksum.value
        if len(self._checksums) < self._workers:
            return False
        description = dict(self._description)
        if any(self._checksums[rank] != value for rank, value in self._startup_checksums.items()):
            description["weight_update"] = self._checksums
        self.value = fingerprint(description)
        self.parts = fingerprint_parts(description)
        return True
