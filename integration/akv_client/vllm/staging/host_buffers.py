"""A worker's staging buffers for one direction, with the copies between them and the device."""

from __future__ import annotations

import logging
import mmap
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import NamedTuple, Protocol, TypeAlias

from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.tasks import completion
from akv_client.vllm.staging.jobs import SKIPPED, Batch, Job, split

logger = logging.getLogger(__name__)

# For both directions together. They let copies overlap I/O, and several cards work at once.
_MIN_BUFFERS = 16
# A batch is one copy, so this also bounds a copier's scratch memory on the device.
_MAX_BUFFER_BYTES = 32 << 20


class BufferPlan(NamedTuple):
    """The number of a worker's buffers, and the bytes of each."""

    number: int
    size: int


def plan_buffers(staging_bytes: int, largest_value: int) -> BufferPlan:
    """Divide `staging_bytes` into page-aligned buffers. They take more if each could not hold a value."""
    size = max(largest_value, min(staging_bytes // _MIN_BUFFERS, _MAX_BUFFER_BYTES))
    aligned_size = size + -size % mmap.PAGESIZE
    return BufferPlan(max(_MIN_BUFFERS, staging_bytes // aligned_size), aligned_size)


Fence: TypeAlias = Future[None]
"""Set once the device has reached a point in its stream of computations."""


class DeviceCopies(Protocol):
    """Copies blocks in one direction, in the order of the calls."""

    def copy(self, group: int, blocks: Sequence[int], host: memoryview) -> Future[None]:
        """Start a copy between device blocks and `host`, which has exactly their size, without blocking."""


class Buffers:
    """Only for the tasks of the `BlockStore`.

    Args:
        store: The connection to the gateway.
        buffers: Equally large buffers in memory that is registered with the gateway.
        copier: The copies of this direction.
        block_bytes: The size of a block of each group in this worker.
        slice_index: The slice of each chunk that this worker holds.

    Attributes:
        free: The buffers that nothing accesses.
    """

    def __init__(
        self,
        store: BlockStore,
        buffers: Sequence[memoryview],
        copier: DeviceCopies,
        block_bytes: Mapping[int, int],
        slice_index: int,
    ) -> None:
        self.store = store
        self.free = list(buffers)
        self.slice_index = slice_index
        self._buffer_bytes = buffers[0].nbytes
        self._copier = copier
        self._block_bytes = block_bytes

    def split(self, job: Job) -> list[Batch]:
        """Divide a job into batches of one buffer each."""
        return split(job, self._block_bytes, self._buffer_bytes)

    async def copy(self, batch: Batch, buffer: memoryview, after: Fence) -> bool:
        """Copy a batch's blocks that are not skipped, and return False if the device reported an error."""
        blocks = [block for block in batch.blocks if block != SKIPPED]
        if not blocks:
            return True
        block_bytes = self._block_bytes[batch.group]
        offset = batch.blocks.index(blocks[0]) * block_bytes
        host = buffer[offset : offset + len(blocks) * block_bytes]
        try:
            await completion(after)
            await completion(self._copier.copy(batch.group, blocks, host))
        except Exception:  # Otherwise the batch would never end, and its request would hang.
            logger.exception("akv: a copy between the device and host memory failed")
            return False
        return True

    def release(self, buffer: memoryview, then: Callable[[], None]) -> None:
        """Free a buffer once the gateway no longer accesses it, which a hung drive can delay for ever.

        Args:
            buffer: The buffer of a batch that has ended.
            then: Starts further batches. It is called now, and again after any wait.
        """

        async def free_later() -> None:
            if await self.store.wait_until_released([buffer]):
                self.free.append(buffer)
                then()

        if self.store.is_busy([buffer]):
            self.store.submit(free_later())  # The batch's own task would keep its job in memory.
        else:
            self.free.append(buffer)
        then()
