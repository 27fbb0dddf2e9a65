"""Block operations that turn every gateway failure into a miss within a deadline."""

from __future__ import annotations

import ctypes
import logging
import sys
import threading
import time
from collections.abc import Callable, Container, Mapping, Sequence
from functools import lru_cache, partial
from itertools import compress
from typing import Any, TypeAlias, TypeVar

from akv_client.connector.keys import part_key
from akv_client.connector.options import ConnectorOptions
from akv_client.connector.stats import Stats
from akv_client.values import Status

logger = logging.getLogger(__name__)

_T = TypeVar("_T")

Block: TypeAlias = memoryview | list[memoryview]
"""The memory of one key. A list of pieces that are not adjacent costs one copy."""

_BATCH_BYTES = 32 << 20
_RELEASE_POLL_SECONDS = 0.01
_RELEASE_WARNING_SECONDS = 30.0


@lru_cache(maxsize=64)
def _array_type(size: int) -> Any:
    return ctypes.c_ubyte * size


def memory_at(address: int, size: int) -> memoryview:
    """Return a view of memory that an engine describes by address. The engine must keep it mapped."""
    return memoryview(_array_type(size).from_address(address))


def _size(block: Block) -> int:
    return sum(piece.nbytes for piece in block) if isinstance(block, list) else block.nbytes


class BlockStore:
    """Blocking, thread-safe block operations for a connector's background threads.

    Every `deadline` is a `time.monotonic()` value. After a failed load or store, the gateway may still
    access buffers in registered memory until `client.is_busy` returns False for them.

    Args:
        options: The gateway's address and the timeouts.
        arena_bytes: Gateway memory for staging buffers that are not registered with `client`.

    Attributes:
        max_batch_blocks: The most blocks that `load_chain` or `store_chain` has in flight.
    """

    def __init__(self, options: ConnectorOptions, arena_bytes: int = 0) -> None:
        self.options = options
        self.client = options.connect(arena_bytes)
        self.stats = Stats()
        self.max_batch_blocks = sys.maxsize
        self._closed = threading.Event()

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

    def load(self, keys: Sequence[bytes], buffers: Sequence[Block], deadline: float) -> int:
        """Read blocks and return the number of leading ones that arrived and filled their buffer exactly."""
        results = self._call(
            "load", lambda timeout: self.client.get(keys, buffers, timeout=timeout), deadline
        )
        loaded = 0
        for result, buffer in zip(results or (), buffers, strict=False):
            if result.status is not Status.OK or result.length != _size(buffer):
                break
            loaded += 1
        self.stats.record("load_bytes", sum(map(_size, buffers[:loaded])))
        return loaded

    def store(
        self,
        keys: Sequence[bytes],
        buffers: Sequence[Block],
        prefix: Sequence[bytes],
        deadline: float,
        **placement: Any,
    ) -> int:
        """Write the blocks that follow `prefix` and return the number of leading ones that were stored."""
        put = partial(self.client.put, keys, buffers, prefix, **placement)
        statuses = self._call("store", lambda timeout: put(timeout=timeout), deadline)
        stored = 0
        for status in statuses or ():
            if status is not Status.OK:
                break
            stored += 1
        self.stats.record("store_bytes", sum(map(_size, buffers[:stored])))
        return stored

    def load_chain(self, keys: Sequence[bytes], buffers: Sequence[Block], deadline: float) -> int:
        """Like `load`, for any amount of data."""
        loaded = 0
        for batch in self._batches(buffers, 0):
            loaded += self.load(keys[batch], buffers[batch], deadline)
            if loaded < batch.stop:
                break
        return loaded

    def store_chain(
        self, keys: Sequence[bytes], buffers: Sequence[Block], prefix: Sequence[bytes], deadline: float
    ) -> int:
        """Like `store`, for any amount of data. Leading blocks that are already stored are not sent."""
        stored = self.match_prefix([keys], deadline)
        for batch in self._batches(buffers, stored):
            stored += self.store(keys[batch], buffers[batch], [*prefix, *keys[: batch.start]], deadline)
            if stored < batch.stop:
                break
        return stored

    def store_parts(
        self,
        hashes: Sequence[bytes],
        parts: Mapping[bytes, Mapping[int, Block]],
        deadline: float,
        trailing: Container[bytes] = (),
    ) -> bool:
        """Write parts of a prompt's blocks to the prompt's card. Values that are stored are not sent again.

        Args:
            hashes: The hashes of the prompt's blocks, from its start to at least the last one to store.
            parts: For each of the writer's parts, the buffers to store by position in `hashes`, if any.
            deadline: When to give up.
            trailing: The parts of which an engine needs only the last blocks: windows and recurrent states.

        Returns:
            True if all the values are stored.
        """
        if not hashes:
            return True
        anchor, complete = hashes[-1], True
        keys = [part_key(block, part) for part in parts for block in hashes]
        self._call("store", lambda timeout: self.client.anchor(hashes, timeout=timeout), deadline)
        gather = partial(self.client.exists, keys, anchor=anchor)
        found = self._call("lookup", lambda timeout: gather(timeout=timeout), deadline) or [False] * len(keys)
        for index, (part, blocks) in enumerate(parts.items()):
            start = index * len(hashes)
            missing = [start + position for position in sorted(blocks) if not found[start + position]]
            buffers = [blocks[i - start] for i in missing]
            for batch in self._batches(buffers, 0):
                new = missing[batch]
                earlier = slice(start, start if part in trailing else new[0])
                prefix = list(compress(keys[earlier], found[earlier]))
                placement = {"anchor": anchor, "trailing": part in trailing}
                if self.store([keys[i] for i in new], buffers[batch], prefix, deadline, **placement) < len(
                    new
                ):
                    complete = False
                    break
                for i in new:
                    found[i] = True
        return complete

    def is_busy(self, buffers: Sequence[Block]) -> bool:
        """Return True if the gateway may still access any of the buffers of a failed transfer."""
        return any(map(self.client.is_busy, buffers))

    def wait_until_released(self, buffers: Sequence[Block]) -> bool:
        """Wait until `is_busy` is False, and return False if the store is closed first.

        There is no deadline, because reusing the memory earlier could corrupt a block. The wait ends when the
        card answers or is disconnected, or when the gateway exits.
        """
        warn_at = time.monotonic() + _RELEASE_WARNING_SECONDS
        while self.is_busy(buffers):
            if self._closed.wait(_RELEASE_POLL_SECONDS):
                return False
            if time.monotonic() > warn_at:
                warn_at += _RELEASE_WARNING_SECONDS
                logger.warning(
                    "akv: the gateway still holds memory of a failed transfer; restart the gateway"
                )
        return True

    def clear(self) -> None:
        """Clear the namespace for every engine that uses it. Waits for at most `io_timeout`."""
        if self.client.clear_namespace(timeout=self.options.io_timeout):
            logger.info("akv: cleared namespace %s", self.options.namespace)
        else:
            logger.warning(
                "akv: namespace %s will be cleared when the gateway is back", self.options.namespace
            )

    def close(self) -> None:
        self.client.close()
        self._closed.set()

    def _batches(self, blocks: Sequence[Block], start: int) -> list[slice]:
        """Split `blocks[start:]` into batches that are small enough to finish within `io_timeout`."""
        count = max(1, min(self.max_batch_blocks, _BATCH_BYTES // max(map(_size, blocks), default=1)))
        return [slice(first, first + count) for first in range(start, len(blocks), count)]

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
