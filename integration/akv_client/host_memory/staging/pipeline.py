"""The part that loads and stores have in common: jobs, batches and rows of the staging buffer."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Collection, Generator, Iterator
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Generic, Protocol, TypeVar

from akv_client.chunks.geometry import ChunkList
from akv_client.host_memory.rows import HostBuffer, RowQuarantine
from akv_client.transfer.block_store import BlockStore

# Enough for copies to overlap I/O, and for several cards to work at once.
_BATCHES = 8


class DeviceCopies(Protocol):
    """The asynchronous copies of one job between its device blocks and the staging buffer."""

    def start(self, chunks: list[int], rows: list[int]) -> int:
        """Start a copy without blocking. Its direction is that of the job.

        Args:
            chunks: Ascending indices into the job's chunks.
            rows: For each of them, a row of the staging buffer.

        Returns:
            The id for `take_result`.
        """

    def take_result(self, copy_id: int) -> bool | None:
        """Return None while a copy runs, and then True if it succeeded. A result is returned only once."""


@dataclass(frozen=True)
class Staging:
    """A worker's resources.

    Attributes:
        store: The connection to the gateway of the worker's node.
        buffer: The staging buffer, with one slice per row.
        memory: Its mapping as bytes, which is registered with the gateway.
        slice_index: The slice of each chunk that this worker holds.
    """

    store: BlockStore
    buffer: HostBuffer
    memory: memoryview
    slice_index: int

    def views(self, rows: list[int]) -> list[memoryview]:
        return self.buffer.views(self.memory, rows)

    def is_busy(self, row: int) -> bool:
        return self.store.is_busy(self.views([row]))


class Rows:
    """A share of the buffer: up to `capacity` of the `free` rows, which other shares may draw on too."""

    def __init__(self, staging: Staging, free: list[int], capacity: int) -> None:
        self._capacity = capacity
        self._free = free
        self._taken = 0
        self._quarantine = RowQuarantine(staging.is_busy)

    @property
    def capacity(self) -> int:
        """The size of the share, without the rows that the gateway still holds after their `release`."""
        return self._capacity - len(self._quarantine)

    @property
    def available(self) -> int:
        return min(len(self._free), self.capacity - self._taken)

    def take(self, queued: list[int]) -> tuple[list[int], list[int]]:
        """Remove the next batch from the front of a job's `queued` chunk indices, and reserve a row for each.

        Returns:
            The batch's indices in ascending order, and their rows, which the caller must `release`.
        """
        count = min(len(queued), self.available, math.ceil(self.capacity / _BATCHES))
        chunks = sorted(queued[:count])
        del queued[:count]
        self._taken += count
        return chunks, [self._free.pop() for _ in chunks]

    def release(self, rows: list[int], *, failed: bool) -> None:
        """Give rows back. After a failed transfer, those that are still busy wait for `reclaim`."""
        self._taken -= len(rows)
        self._free.extend(self._quarantine.withhold_busy(rows) if failed else rows)

    def reclaim(self) -> None:
        """Free rows that the gateway has released."""
        self._free.extend(self._quarantine.take_released())


@dataclass(eq=False, kw_only=True)
class Job:
    """A load or store.

    Attributes:
        device: None until the job may access the device.
        queued: The indices of the chunks that are in no batch yet, in prompt order.
        rows: The number of rows that its batches use.
    """

    chunks: ChunkList
    device: DeviceCopies | None = None
    queued: list[int] = field(init=False)
    rows: int = 0
    running_copies: set[int] = field(default_factory=set)
    abandoned: bool = False

    def __post_init__(self) -> None:
        self.queued = sorted(range(len(self.chunks.chunks)), key=self.end_of)

    def end_of(self, index: int) -> int:
        return self.chunks.chunks[index].end


_Job = TypeVar("_Job", bound=Job)


class Pipeline(ABC, Generic[_Job]):
    """Moves jobs through the buffer in batches. It is for the model's thread, and never blocks.

    A batch is a generator that yields True whenever it has to wait. The gateway accesses only the buffer, so
    a load that timed out cannot write to the device later.
    """

    def __init__(self, staging: Staging) -> None:
        self._staging = staging
        self._store = staging.store
        self._jobs: dict[int, _Job] = {}
        self._batches: list[Iterator[bool]] = []

    @property
    def job_ids(self) -> set[int]:
        """The jobs that `take_finished` has not returned yet."""
        return set(self._jobs)

    def advance(self) -> None:
        """Resume the running batches, and start new ones as far as the buffer has room."""
        self._batches = [batch for batch in self._batches if next(batch, False)]
        for batch in self._new_batches():
            if next(batch, False):
                self._batches.append(batch)

    def abandon(self, job_ids: Collection[int]) -> None:
        """Fail any of these jobs. They start no more copies, and discard those that are running."""
        for job_id in self._jobs.keys() & job_ids:
            self._abandon(self._jobs[job_id])

    def running_copies(self, job_ids: Collection[int]) -> set[int]:
        """Return the ids of the copies through which these jobs may still access the device."""
        return {copy for job_id in self._jobs.keys() & job_ids for copy in self._jobs[job_id].running_copies}

    @abstractmethod
    def take_finished(self) -> dict[int, bool]:
        """Remove the jobs that have ended and no longer access the device.

        Returns:
            By job id, True if it moved all its chunks. The device blocks of a failed load have undefined
            contents.
        """

    @abstractmethod
    def _new_batches(self) -> Iterator[Iterator[bool]]: ...

    @abstractmethod
    def _abandon(self, job: _Job) -> None: ...

    def _copy(self, job: _Job, chunks: list[int], rows: list[int]) -> Iterator[bool]:
        while job.device is None and not job.abandoned:
            yield True
        if job.device is None or job.abandoned:
            return
        copy_id = job.device.start(chunks, rows)
        job.running_copies.add(copy_id)
        while (succeeded := job.device.take_result(copy_id)) is None:
            yield True
        job.running_copies.remove(copy_id)
        if not succeeded:
            self._abandon(job)

    def _result(self, count: Future[int]) -> Generator[bool, None, int]:
        while not count.done():
            yield True
        return 0 if count.exception() else count.result()
