"""A worker's staging buffers for one direction, with the copies between them and the device."""

from __future__ import annotations

import itertools
import logging
import mmap
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future
from typing import NamedTuple, Protocol, TypeAlias

from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.tasks import Pending, completion
from akv_client.vllm.chunks.geometry import Slice, round_up
from akv_client.vllm.staging.jobs import SKIPPED, Batch, Job, split

logger = logging.getLogger(__name__)

# The minimum number of buffers, for loads and stores together. Multiple buffers let device copies overlap
# with I/O, and let several cards transfer in parallel.
_MIN_BUFFERS = 16
# A buffer is copied in one operation, so this limit also bounds a copier's scratch memory on the device.
_MAX_BUFFER_BYTES = 32 << 20


class BufferPlan(NamedTuple):
    """The number of a worker's staging buffers, the bytes of each, and the device memory for broadcasts."""

    number: int
    size: int
    broadcast_bytes: int = 0


def plan_buffers(staging_bytes: int, largest_value: int, *, has_broadcasts: bool = False) -> BufferPlan:
    """Divide `staging_bytes` into page-aligned buffers of at least `largest_value` bytes each.

    The total exceeds `staging_bytes` if that is too small for `_MIN_BUFFERS` such buffers. With
    `has_broadcasts`, the buffers shrink by at least an eighth, to a whole number of values. The broadcasts
    get the device memory that the two copiers thereby save.
    """
    wanted = round_up(min(staging_bytes // _MIN_BUFFERS, _MAX_BUFFER_BYTES), mmap.PAGESIZE)
    value = round_up(largest_value, mmap.PAGESIZE)
    size = max(value, wanted)
    broadcast_bytes = 0
    if has_broadcasts:
        min_saving = wanted // 8
        size = max(1, (wanted - min_saving) // value) * value
        broadcast_bytes = 2 * max(min_saving, wanted - size)
    return BufferPlan(max(_MIN_BUFFERS, staging_bytes // size), size, broadcast_bytes)


Fence: TypeAlias = Future[None]
"""A future that completes when the device has executed the model's stream up to a recorded point."""


class DeviceCopies(Protocol):
    """Copies blocks in one direction, in the order of the calls."""

    def copy(
        self, kv_slice: Slice, blocks: Sequence[int], host: list[memoryview]
    ) -> Pending[None] | Future[None]:
        """Start a copy between device blocks and `host` pieces of equal total size, without blocking."""


class Buffers:
    """The pool of staging buffers for loads or for stores. Use the buffers only on the `BlockStore` thread.

    Args:
        store: The connection to the gateway.
        buffers: Equally large buffers in memory that is registered with the gateway.
        copier: Copies blocks between the buffers and the device.
        block_bytes: The size of a block in each of this worker's slices.

    Attributes:
        free: The buffers that are available for a new batch.
    """

    def __init__(
        self,
        store: BlockStore,
        buffers: Sequence[memoryview],
        copier: DeviceCopies,
        block_bytes: Mapping[Slice, int],
    ) -> None:
        self.store = store
        self.free = list(buffers)
        self._buffer_bytes = buffers[0].nbytes
        self._copier = copier
        self.block_bytes = block_bytes

    def split(self, job: Job, slices: Collection[Slice]) -> list[Batch]:
        """Divide some slices of a job into batches of one buffer each."""
        block_bytes = {kv_slice: size for kv_slice, size in self.block_bytes.items() if kv_slice in slices}
        return split(job, block_bytes, self._buffer_bytes)

    def divide(self, job: Job, rank: int, ranks: int) -> dict[Batch, int]:
        """Split a job into batches, and return the rank that reads each. This worker is `rank` of `ranks`.

        The batches of replicated slices, and their readers, are the same on all ranks. The ranks take turns,
        so that the prompt arrives in order. Every rank gets such a batch unless the job has too few values.
        Jobs start at different ranks, which spreads such short jobs too.
        """
        turns = itertools.count(job.number)
        batches = split(job, self.block_bytes, self._buffer_bytes, ranks)
        return {batch: next(turns) % ranks if batch.kv_slice.is_replicated else rank for batch in batches}

    async def copy(self, batch: Batch, buffer: memoryview, after: Fence) -> bool:
        """Wait for the fence `after`, and then copy a batch between `buffer` and the device.

        `SKIPPED` blocks are not copied.

        Returns:
            False if the device reported an error.
        """
        blocks = [block for block in batch.blocks if block != SKIPPED]
        if not blocks:
            return True
        block_bytes = self.block_bytes[batch.kv_slice]
        offset = batch.blocks.index(blocks[0]) * block_bytes
        host = batch.pieces(buffer, offset, offset + len(blocks) * block_bytes)
        try:
            await completion(after)
            await completion(self._copier.copy(batch.kv_slice, blocks, host))
        except Exception:  # An uncaught error would leave the batch pending, and its request would hang.
            logger.exception("akv: a copy between the device and host memory failed")
            return False
        return True

    def release(self, buffer: memoryview, then: Callable[[], None]) -> None:
        """Return a buffer to the pool once the gateway no longer accesses it, without blocking.

        If a drive hangs, the buffer may never return to the pool.

        Args:
            buffer: The buffer of a batch that has completed or failed.
            then: A callback that starts further batches. It is called immediately, and again if the buffer
                becomes free only later.
        """

        async def free_later() -> None:
            if await self.store.wait_until_released([buffer]):
                self.free.append(buffer)
                then()

        if self.store.is_busy([buffer]):
            # Wait in a new task, because the caller's task would keep the whole job in memory.
            self.store.submit(free_later())
        else:
            self.free.append(buffer)
        then()
