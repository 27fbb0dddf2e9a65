"""Streams one worker's slices between the device and the gateway, through a small buffer."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Protocol

from akv_client.connector.store import BlockStore
from akv_client.connector.tasks import Task, TaskQueue
from akv_client.offload.chunks import ChunkList
from akv_client.offload.memory import HostBuffer

_BATCHES = 4  # In flight per direction, so that copies overlap I/O.


class DeviceCopies(Protocol):
    """The asynchronous copies of one job between its device blocks and the staging buffer."""

    def start(self, chunks: list[int], rows: list[int]) -> int:
        """Start to copy the job's chunks of these ascending indices to or from `rows`. Returns a copy id."""

    def take_result(self, copy_id: int) -> bool | None:
        """Return None while a copy runs, and then once whether it succeeded."""


@dataclass
class _Direction:
    """Loads or stores, each of which own half of the buffer."""

    transfer: Callable[[ChunkList, BlockStore, Sequence[int], Sequence[memoryview], float], Task[int]]
    queue: TaskQueue
    free_rows: list[int]
    failure_metric: str


@dataclass
class _Job:
    """A load or store. `queued` has the indices of the chunks that are in no batch yet."""

    direction: _Direction
    chunks: ChunkList
    device: DeviceCopies
    deadline: float
    queued: list[int]
    running_batches: int = 0
    running_copies: set[int] = field(default_factory=set)
    complete: bool = True
    abandoned: bool = False


class StagingPipeline:
    """Moves jobs through the buffer in batches. It is for the model's thread, and only `close` blocks.

    The gateway accesses only the buffer, so a load that timed out cannot write to the device later.

    Args:
        store: The connection to the gateway of the worker's node.
        buffer: The staging buffer, with one slice per row.
        memory: Its mapping, as bytes.
        slice_index: The slice of each chunk that this worker holds.
    """

    def __init__(self, store: BlockStore, buffer: HostBuffer, memory: memoryview, slice_index: int) -> None:
        self._store = store
        self._buffer = buffer
        self._memory = memory
        self._slices = [slice_index]
        store.client.register(memory)
        rows = list(range(buffer.rows))
        self._batch_rows = max(1, buffer.rows // 2 // _BATCHES)
        self._loads = _Direction(
            ChunkList.load, store.create_queue(_BATCHES), rows[::2], "load_failed_blocks"
        )
        # Stores run in order, so that a chunk's prefix is on a card before it.
        self._stores = _Direction(ChunkList.store, store.create_queue(1), rows[1::2], "store_failed_blocks")
        self._jobs: dict[int, _Job] = {}
        self._batches: list[Iterator[bool]] = []

    @property
    def job_ids(self) -> set[int]:
        """The jobs that `take_finished` has not returned yet."""
        return set(self._jobs)

    def add_load(self, job_id: int, chunks: ChunkList, device: DeviceCopies) -> None:
        """Queue a load for `advance`."""
        order = list(range(len(chunks.chunks)))
        self._jobs[job_id] = _Job(self._loads, chunks, device, self._deadline(), order)

    def add_store(self, job_id: int, chunks: ChunkList, device: DeviceCopies) -> None:
        """Queue a store for `advance`. Windows and states go first: vLLM reuses their blocks first."""
        is_trailing = [chunks.geometry.is_trailing(chunk.group) for chunk in chunks.chunks]
        order = sorted(range(len(is_trailing)), key=lambda index: not is_trailing[index])
        self._jobs[job_id] = _Job(self._stores, chunks, device, self._deadline(), order)

    def advance(self) -> None:
        """Resume the running batches, and start new ones as far as the buffer has room."""
        self._batches = [batch for batch in self._batches if next(batch, False)]
        for job in self._jobs.values():
            if job.queued and (time.monotonic() > job.deadline or not self._store.available):
                self._abandon(job)
            while job.queued and job.direction.free_rows:
                batch = self._run_batch(job)
                if next(batch, False):
                    self._batches.append(batch)

    def take_finished(self) -> dict[int, bool]:
        """Return the jobs that no longer access the device, each with True if it moved all its chunks."""
        finished = [
            job_id for job_id, job in self._jobs.items() if not job.running_batches and not job.queued
        ]
        return {job_id: self._jobs.pop(job_id).complete for job_id in finished}

    def drop(self, job_id: int, chunks: Collection[int]) -> None:
        """Skip a job's chunks of these indices, unless their copy has started."""
        job = self._jobs[job_id]
        self._keep_queued(job, [index for index in job.queued if index not in chunks])

    def abandon(self, job_id: int) -> None:
        """Fail a job. It starts no more copies, and stores nothing from those that are running."""
        self._abandon(self._jobs[job_id])

    def running_copies(self, job_ids: Collection[int]) -> set[int]:
        """Return the ids of the copies through which these jobs may still access the device."""
        return {copy_id for job_id in job_ids for copy_id in self._jobs[job_id].running_copies}

    def close(self) -> None:
        """Wait for the gateway's transfers, each of which has a deadline."""
        self._loads.queue.flush()
        self._stores.queue.flush()

    def _deadline(self) -> float:
        return time.monotonic() + self._store.options.transfer_timeout

    def _keep_queued(self, job: _Job, queued: list[int]) -> None:
        if dropped := len(job.queued) - len(queued):
            self._store.stats.record(job.direction.failure_metric, dropped)
            job.complete = False
        job.queued = queued

    def _abandon(self, job: _Job) -> None:
        self._keep_queued(job, [])
        job.complete = False
        job.abandoned = True

    def _run_batch(self, job: _Job) -> Iterator[bool]:
        """Move a job's next chunks. Yields True whenever it has to wait."""
        free_rows = job.direction.free_rows
        count = min(len(job.queued), len(free_rows), self._batch_rows)
        rows = [free_rows.pop() for _ in range(count)]
        batch = sorted(job.queued[:count])
        del job.queued[:count]

        stages = (
            (self._transfer, self._copy) if job.direction is self._loads else (self._copy, self._transfer)
        )
        job.running_batches += 1
        for stage in stages:
            if job.abandoned:
                break
            succeeded = yield from stage(job, batch, rows)
            if not succeeded:
                self._abandon(job)
        job.running_batches -= 1

        while job.abandoned and self._store.is_busy(self._buffer.views(self._memory, rows)):
            yield True
        free_rows.extend(rows)

    def _transfer(self, job: _Job, batch: list[int], rows: list[int]) -> Generator[bool, None, bool]:
        chunks = replace(job.chunks, chunks=[job.chunks.chunks[index] for index in batch])
        buffers = self._buffer.views(self._memory, rows)
        task = job.direction.transfer(chunks, self._store, self._slices, buffers, job.deadline)
        count = job.direction.queue.submit(task)
        while not count.done():
            yield True
        return count.result() == len(batch)

    def _copy(self, job: _Job, batch: list[int], rows: list[int]) -> Generator[bool, None, bool]:
        copy_id = job.device.start(batch, rows)
        job.running_copies.add(copy_id)
        while (succeeded := job.device.take_result(copy_id)) is None:
            yield True
        job.running_copies.remove(copy_id)
        return succeeded
