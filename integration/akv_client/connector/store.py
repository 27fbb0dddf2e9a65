"""Block operations that turn every gateway failure into a miss within a deadline."""

from __future__ import annotations

import ctypes
import logging
import threading
import time
from collections.abc import Callable, Container, Mapping, Sequence
from functools import lru_cache, partial
from itertools import compress, islice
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
    """

    def __init__(self, options: ConnectorOptions, arena_bytes: int = 0) -> None:
        self.options = options
        self.client = options.connect(arena_bytes)
        self.stats = Stats()
        self._closed = threading.Event()

    @property
    def available(self) -> bool:
        """False from a disconnect or a missed reply until the gateway responds again."""
        return self.client.connected

    def match_prefix(self, keys: Sequence[bytes], deadline: float) -> int:
        """Return the number of leading keys that are stored."""
        return self._call("lookup", partial(self.client.match_prefix, keys), deadline) or 0

    def exists(self, keys: Sequence[bytes], deadline: float, anchor: bytes | None = None) -> list[bool]:
        """Return, per key, True if it is stored. The keys need not be consecutive blocks."""
        found = self._call("lookup", partial(self.client.exists, keys, anchor=anchor), deadline)
        return found or [False] * len(keys)

    def load_chain(self, keys: Sequence[bytes], buffers: Sequence[Block], deadline: float) -> int:
        """Read blocks and return the number of leading ones that arrived and filled their buffer exactly."""
        loaded = 0
        for batch in self._batches(buffers):
            get = partial(self.client.get, keys[batch], buffers[batch])
            for result in self._call("load", get, deadline) or ():
                if result != (Status.OK, _size(buffers[loaded])):
                    break
                loaded += 1
            if loaded < batch.stop:
                break
        self.stats.record("load_bytes", sum(map(_size, buffers[:loaded])))
        return loaded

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
        self._call("store", partial(self.client.anchor, hashes), deadline)
        keys = {part: [part_key(block, part) for block in hashes] for part in parts}
        found = iter(self.exists([key for part in parts for key in keys[part]], deadline, hashes[-1]))
        complete = True
        for part, blocks in parts.items():
            stored = list(islice(found, len(hashes)))
            missing = [position for position in sorted(blocks) if not stored[position]]
            put = partial(self.client.put, anchor=hashes[-1], trailing=part in trailing)
            for batch in self._batches([blocks[position] for position in missing]):
                new = missing[batch]
                prefix = [] if part in trailing else list(compress(keys[part], stored[: new[0]]))
                values = [keys[part][position] for position in new], [blocks[position] for position in new]
                statuses = self._call("store", partial(put, *values, prefix), deadline) or ()
                for position, status in zip(new, statuses, strict=False):
                    stored[position] = status is Status.OK
                self.stats.record("store_bytes", sum(_size(blocks[at]) for at in new if stored[at]))
                if not all(stored[position] for position in new):
                    complete = False
                    break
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

    def _batches(self, blocks: Sequence[Block]) -> list[slice]:
        """Split blocks into batches that are small enough to finish within `io_timeout`."""
        count = max(1, _BATCH_BYTES // max(map(_size, blocks), default=1))
        return [slice(first, first + count) for first in range(0, len(blocks), count)]

    def _call(self, operation: str, call: Callable[..., _T], deadline: float) -> _T | None:
        """Run `call(timeout=...)` unless the gateway is unavailable or the deadline has passed."""
        started = time.monotonic()
        timeout = min(deadline - started, self.options.io_timeout)
        result, failed = None, True
        if timeout > 0 and self.available:
            try:
                result = call(timeout=timeout)
            except Exception:  # Even a client bug must be a miss, not a failed engine request.
                logger.exception("akv %s failed", operation)
            elapsed = time.monotonic() - started
            failed = result is None or elapsed >= timeout or not self.available
            self.stats.record(f"{operation}_seconds", elapsed)
        if failed and operation == "lookup":
            self.stats.record("lookup_failures", 1)
        return result
