"""Block operations that turn every gateway failure into a miss within a deadline."""

from __future__ import annotations

import ctypes
import logging
import math
import operator
import time
from collections import deque
from collections.abc import Callable, Container, Mapping, Sequence
from functools import lru_cache, partial
from itertools import compress, islice, takewhile
from typing import Any, Generic, TypeAlias, TypeVar

from akv_client.connector.keys import part_key
from akv_client.connector.options import ConnectorOptions
from akv_client.connector.stats import Stats
from akv_client.connector.tasks import Task, TaskLoop, TaskQueue, completion, next_poll, run_blocking
from akv_client.request import Request
from akv_client.values import GetResult, Status

logger = logging.getLogger(__name__)

_T = TypeVar("_T")

Block: TypeAlias = memoryview | list[memoryview]
"""The memory of one key. A list of pieces that are not adjacent costs one copy."""

CONCURRENT_LOADS = 4
"""Loads that run at a time. The others wait in a queue, where `io_timeout` does not apply."""

_BATCH_BYTES = 32 << 20
# 512 MiB keep a 400 Gbit/s link busy for two of Python's 5 ms thread switch intervals.
_MAX_BATCHES_IN_FLIGHT = 16
# A batch that takes longer than this part of `io_timeout` is waiting in a queue, so fewer are sent at a time.
_CONGESTED_FRACTION = 1 / 8
_RELEASE_WARNING_SECONDS = 30.0


@lru_cache(maxsize=64)
def _array_type(size: int) -> Any:
    return ctypes.c_ubyte * size


def memory_at(address: int, size: int) -> memoryview:
    """Return a view of memory that an engine describes by address. The engine must keep it mapped."""
    return memoryview(_array_type(size).from_address(address))


def _size(block: Block) -> int:
    return sum(piece.nbytes for piece in block) if isinstance(block, list) else block.nbytes


def _batches(sizes: Sequence[int]) -> list[slice]:
    """Split blocks of these sizes into batches that are small enough to finish within `io_timeout`."""
    count = max(1, _BATCH_BYTES // max([1, *sizes]))
    return [slice(first, first + count) for first in range(0, len(sizes), count)]


class _Call(Generic[_T]):
    """One request, which is not sent if the gateway is unavailable or the deadline has passed."""

    def __init__(
        self, store: BlockStore, operation: str, submit: Callable[..., Request[_T]], deadline: float
    ) -> None:
        self._store, self._operation, self._started = store, operation, time.monotonic()
        self._timeout = min(deadline - self._started, store.options.io_timeout)
        self._request: Request[_T] | None = None
        self.seconds = 0.0
        if self._timeout > 0 and store.available:
            try:
                self._request = submit(timeout=self._timeout)
            except Exception:  # Even a client bug must be a miss, not a failed engine request.
                logger.exception("akv %s failed", operation)

    async def result(self) -> _T | None:
        """Return the request's result, or None if it was not sent or the client raised an exception."""
        result, failed = None, True
        if self._request is not None:
            try:
                result = await completion(self._request)
            except Exception:  # Even a client bug must be a miss, not a failed engine request.
                logger.exception("akv %s failed", self._operation)
            self.seconds = time.monotonic() - self._started
            failed = result is None or self.seconds >= self._timeout or not self._store.available
            self._store.stats.record(f"{self._operation}_seconds", self.seconds)
        if failed and self._operation == "lookup":
            self._store.stats.record("lookup_failures", 1)
        return result


class BlockStore:
    """Block operations as coroutines. A connector runs all of them either in queues or with `run`.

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
        self._loop: TaskLoop | None = None
        self._closed = False

    def create_queue(self, width: float = math.inf) -> TaskQueue:
        """Return a queue that runs up to `width` tasks at a time in the background."""
        self._loop = self._loop or TaskLoop(self.client)
        return TaskQueue(self._loop, width, self.options.transfer_timeout + self.options.io_timeout)

    def run(self, task: Task[_T]) -> _T:
        """Run a task on the calling thread. Thread-safe."""
        return run_blocking(self.client, task)

    @property
    def available(self) -> bool:
        """False from a disconnect or a missed reply until the gateway responds again."""
        return self.client.connected

    async def match_prefix(self, keys: Sequence[bytes], deadline: float) -> int:
        """Return the number of leading keys that are stored."""
        submit = partial(self.client.submit_match_prefix, keys)
        return await _Call(self, "lookup", submit, deadline).result() or 0

    async def exists(self, keys: Sequence[bytes], deadline: float, anchor: bytes | None = None) -> list[bool]:
        """Return, per key, True if it is stored. The keys need not be consecutive blocks."""
        submit = partial(self.client.submit_exists, keys, anchor=anchor)
        return await _Call(self, "lookup", submit, deadline).result() or [False] * len(keys)

    async def load_chain(self, keys: Sequence[bytes], buffers: Sequence[Block], deadline: float) -> int:
        """Read blocks and return the number of leading ones that arrived and filled their buffer exactly."""

        def submit(batch: slice, timeout: float) -> Request[list[GetResult]]:
            return self.client.submit_get(keys[batch], buffers[batch], timeout=timeout)

        sizes = [_size(buffer) for buffer in buffers]
        expected = [(Status.OK, size) for size in sizes]
        loaded = sum(takewhile(bool, await self._transfer("load", sizes, submit, expected, deadline)))
        self.stats.record("load_bytes", sum(sizes[:loaded]))
        return loaded

    async def store_parts(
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
        await _Call(self, "store", partial(self.client.submit_anchor, hashes), deadline).result()
        keys = {part: [part_key(block, part) for block in hashes] for part in parts}
        found = iter(await self.exists([key for part in parts for key in keys[part]], deadline, hashes[-1]))
        complete = True
        for part, blocks in parts.items():
            stored = list(islice(found, len(hashes)))
            put = partial(self.client.submit_put, anchor=hashes[-1], trailing=part in trailing)
            complete &= await self._store_part(put, keys[part], stored, blocks, part in trailing, deadline)
        return complete

    async def _store_part(
        self,
        put: Callable[..., Request[list[Status]]],
        keys: list[bytes],
        stored: list[bool],
        blocks: Mapping[int, Block],
        trailing: bool,
        deadline: float,
    ) -> bool:
        missing = [position for position in sorted(blocks) if not stored[position]]
        values = [blocks[position] for position in missing]
        for position in missing:  # A batch's prefix includes the batches that are still in flight.
            stored[position] = True

        def submit(batch: slice, timeout: float) -> Request[list[Status]]:
            prefix = [] if trailing else list(compress(keys, stored[: missing[batch.start]]))
            return put(
                [keys[position] for position in missing[batch]], values[batch], prefix, timeout=timeout
            )

        sizes = [_size(value) for value in values]
        written = await self._transfer("store", sizes, submit, [Status.OK] * len(values), deadline)
        self.stats.record("store_bytes", sum(compress(sizes, written)))
        return sum(written) == len(values)

    async def _transfer(
        self,
        operation: str,
        sizes: Sequence[int],
        submit: Callable[..., Request[list[Any]]],
        expected: Sequence[object],
        deadline: float,
    ) -> list[bool]:
        """Send batches in order, several at a time, until one fails. Returns the success of each block sent.

        Every batch has only `io_timeout`, so that a hung gateway is noticed as early in a long transfer as in
        a short one. The window therefore grows only while batches return quickly.
        """
        unsent, window = deque(_batches(sizes)), 1
        in_flight: deque[tuple[slice, _Call[list[Any]]]] = deque()
        successes: list[bool] = []
        while unsent or in_flight:
            while unsent and len(in_flight) < window:
                batch = unsent.popleft()
                in_flight.append((batch, _Call(self, operation, partial(submit, batch), deadline)))
            batch, call = in_flight.popleft()
            results = await call.result() or [None] * len(expected[batch])
            successes += map(operator.eq, results, expected[batch])
            if not all(successes[batch]):
                unsent.clear()
            congested = call.seconds > self.options.io_timeout * _CONGESTED_FRACTION
            window = max(1, window // 2) if congested else min(2 * window, _MAX_BATCHES_IN_FLIGHT)
        return successes

    def is_busy(self, buffers: Sequence[Block]) -> bool:
        """Return True if the gateway may still access any of the buffers of a failed transfer."""
        return any(map(self.client.is_busy, buffers))

    async def wait_until_released(self, buffers: Sequence[Block]) -> bool:
        """Wait until `is_busy` is False, and return False if the store is closed first.

        There is no deadline, because reusing the memory earlier could corrupt a block. The wait ends when the
        card answers or is disconnected, or when the gateway exits.
        """
        warn_at = time.monotonic() + _RELEASE_WARNING_SECONDS
        while self.is_busy(buffers):
            if self._closed:
                return False
            await next_poll()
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
        """Disconnect. Unfinished tasks end with misses."""
        self._closed = True
        (self._loop or self.client).close()
