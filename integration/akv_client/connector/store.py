"""Block operations that turn every gateway failure into a miss within a deadline."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from typing import TypeVar

from akv_client.connector.options import ConnectorOptions
from akv_client.connector.stats import Stats
from akv_client.values import Status

logger = logging.getLogger(__name__)

_T = TypeVar("_T")


class BlockStore:
    """Blocking, thread-safe block operations for a connector's background threads.

    Every `deadline` is a `time.monotonic()` value. After a failed load or store, the gateway may still
    access buffers in registered memory until `client.is_busy` returns False for them.

    Args:
        options: The gateway's address and the timeouts.
        arena_bytes: Gateway memory for staging buffers that are not registered with `client`.
    """

    def __init__(self, options: ConnectorOptions, arena_bytes: int = 0) -> None:
        self.options = options
        self.client = options.connect(arena_bytes)
        self.stats = Stats()

    @property
    def available(self) -> bool:
        """False from a disconnect or a missed reply until the gateway responds again."""
        return self.client.connected

    def match_prefix(self, chains: Sequence[Sequence[bytes]], deadline: float) -> int:
        """Return the number of leading blocks that are stored in every chain (one chain per shard)."""

        def match(timeout: float) -> int:
            requests = [self.client.submit_match_prefix(keys, timeout=timeout) for keys in chains]
            matched = min(request.result() for request in requests)
            self.client.poll()  # Queued completions would keep the keys in memory.
            return matched

        return self._call("lookup", match, deadline) or 0

    def exists(self, keys: Sequence[bytes], deadline: float) -> list[bool]:
        """Return, per key, True if it is stored. The keys need not be consecutive blocks."""
        found = self._call("lookup", lambda timeout: self.client.exists(keys, timeout=timeout), deadline)
        return found or [False] * len(keys)

    def load(self, keys: Sequence[bytes], buffers: Sequence[memoryview], deadline: float) -> int:
        """Read blocks and return the number of leading ones that arrived and filled their buffer exactly."""
        results = self._call(
            "load", lambda timeout: self.client.get(keys, buffers, timeout=timeout), deadline
        )
        loaded = 0
        for result, buffer in zip(results or (), buffers, strict=False):
            if result.status is not Status.OK or result.length != buffer.nbytes:
                break
            loaded += 1
        self.stats.record("load_bytes", sum(buffer.nbytes for buffer in buffers[:loaded]))
        return loaded

    def store(
        self, keys: Sequence[bytes], buffers: Sequence[memoryview], prefix: Sequence[bytes], deadline: float
    ) -> int:
        """Write the blocks that follow `prefix` and return the number of leading ones that were stored."""
        statuses = self._call(
            "store", lambda timeout: self.client.put(keys, buffers, prefix=prefix, timeout=timeout), deadline
        )
        stored = 0
        for status in statuses or ():
            if status is not Status.OK:
                break
            stored += 1
        self.stats.record("store_bytes", sum(buffer.nbytes for buffer in buffers[:stored]))
        return stored

    def _call(self, operation: str, call: Callable[[float], _T], deadline: float) -> _T | None:
        """Run `call(timeout)` unless the gateway is unavailable or the deadline has passed."""
        started = time.monotonic()
        timeout = min(deadline - started, self.options.io_timeout)
        result, failed = None, True
        if timeout > 0 and self.available:
            try:
                result = call(timeout)
            except Exception:  # Even a client bug must be a miss, not a failed engine request.
                logger.exception("akv %s failed", operation)
            elapsed = time.monotonic() - started
            failed = result is None or elapsed >= timeout or not self.available
            self.stats.record(f"{operation}_seconds", elapsed)
        if failed and operation == "lookup":
            self.stats.record("lookup_failures", 1)
        return result
