"""Stores through the staging buffer. Their backlog waits on the device until its blocks are reused."""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from akv_client.chunks.geometry import Chunk, ChunkList, Geometry
from akv_client.host_memory.staging.pipeline import DeviceCopies, Job, Pipeline, Rows, Staging
from akv_client.transfer.writer import MAX_STORE_WAIT


@dataclass(eq=False, kw_only=True)
class _Store(Job):
    """A store. Its `queued` chunks are those of full attention.

    Attributes:
        after: The unfinished stores of earlier parts of its prompt.
        queued_trailing: The windows and states that are in no batch yet.
        unsent: The batches that have rows, but have not been handed to the gateway.
        limit: The token position beyond which it stores nothing.
    """

    after: list[_Store]
    deadline: float
    first_end: int = field(init=False)
    queued_trailing: list[int] = field(init=False)
    unsent: list[_Batch] = field(default_factory=list)
    limit: float = math.inf
    stored: int = 0

    def __post_init__(self) -> None:
        super().__post_init__()
        self.first_end = self.end_of(self.queued[0])
        self.queued_trailing = [index for index in self.queued if self.is_trailing(index)]
        self.queued = [index for index in self.queued if not self.is_trailing(index)]

    def is_trailing(self, index: int) -> bool:
        return self.chunks.geometry.is_trailing(self.chunks.chunks[index].group)

    @property
    def is_sent(self) -> bool:
        return not (self.queued or self.queued_trailing or self.unsent)

    def may_send(self, batch: _Batch) -> bool:
        """Return True if it is the batch's turn."""
        is_next = batch.trailing or batch is next(other for other in self.unsent if not other.trailing)
        return is_next and all(earlier.is_sent for earlier in self.after)

    def restorable_before(self, end: int) -> int:
        """Return the last position before `end` from which this job lets a request resume."""
        trailing = {chunk for index, chunk in enumerate(self.chunks.chunks) if self.is_trailing(index)}
        if not trailing:
            return end - 1
        groups = self.chunks.geometry.groups
        run_ends = (
            at for group, at in trailing if Chunk(group, at + groups[group].chunk_tokens) not in trailing
        )
        return max((at for at in run_ends if at < end), default=0)


@dataclass(eq=False)
class _Batch:
    trailing: bool


class StorePipeline(Pipeline[_Store]):
    """Sends each prompt's chunks in order, and shares the rows evenly among prompts.

    Windows and states are copied at once, into rows that full attention leaves free, because vLLM reuses
    their blocks as soon as the request moves on.

    Args:
        staging: The worker's resources.
        rows: The rows of the buffer that stores may use.
        geometry: The division of prompts into chunks.
    """

    def __init__(self, staging: Staging, rows: range, geometry: Geometry) -> None:
        super().__init__(staging)
        free = list(rows)
        is_hybrid = any(map(geometry.is_trailing, geometry.groups))
        # Neither kind may take all rows, because each can wait for the other.
        self._prefix_rows = Rows(staging, free, len(rows) // 2 if is_hybrid else len(rows))
        self._trailing_rows = Rows(staging, free, len(rows) * 7 // 8)

    def add(self, job_id: int, chunks: ChunkList) -> None:
        """Queue a store of at least one chunk. Add stores in order; none copies before `attach`."""
        after = [
            job
            for job in self._jobs.values()
            if chunks.hash_at(job.first_end) == job.chunks.hash_at(job.first_end)
        ]
        self._jobs[job_id] = _Store(chunks=chunks, after=after, deadline=time.monotonic() + MAX_STORE_WAIT)

    def attach(self, job_id: int, device: DeviceCopies) -> None:
        """Let a store read the device."""
        self._jobs[job_id].device = device

    def drop(self, job_id: int, lost: Collection[int]) -> None:
        """Skip chunks whose device blocks are about to be reused, and everything that depends on them.

        Args:
            job_id: An unfinished store.
            lost: Indices into its chunks. Those that have a row already are still stored.
        """
        job = self._jobs[job_id]
        first = next((index for index in job.queued if index in lost), None)
        if first is not None:
            self._truncate(job, job.restorable_before(job.end_of(first)))
        kept = [index for index in job.queued_trailing if index not in lost]
        self._store.stats.record("store_dropped_blocks", len(job.queued_trailing) - len(kept))
        job.queued_trailing = kept

    def take_finished(self) -> dict[int, bool]:
        finished = {}
        for job_id, job in list(self._jobs.items()):
            if job.device is not None and job.is_sent and not job.rows:
                finished[job_id] = job.stored == len(job.chunks.chunks)
                job.after.clear()
                del self._jobs[job_id]
        return finished

    def _new_batches(self) -> Iterator[Iterator[bool]]:
        self._prefix_rows.reclaim()
        self._trailing_rows.reclaim()
        now = time.monotonic()
        for job in self._jobs.values():
            if not job.is_sent and not self._store.available:
                self._abandon(job)
            elif now > job.deadline and (job.queued or job.queued_trailing):
                self._truncate(job, 0)
            while job.queued_trailing and self._trailing_rows.available:
                yield self._run_batch(job, trailing=True)
        while self._prefix_rows.available and (next_job := self._next_job()):
            yield self._run_batch(next_job, trailing=False)

    def _next_job(self) -> _Store | None:
        jobs = (job for job in self._jobs.values() if job.queued)
        ready = (job for job in jobs if not any(other.queued or other.queued_trailing for other in job.after))
        return min(ready, key=lambda job: job.rows + sum(earlier.rows for earlier in job.after), default=None)

    def _run_batch(self, job: _Store, *, trailing: bool) -> Iterator[bool]:
        share = self._trailing_rows if trailing else self._prefix_rows
        chunks, rows = share.take(job.queued_trailing if trailing else job.queued)
        batch = _Batch(trailing)
        job.rows += len(rows)
        job.deadline = time.monotonic() + MAX_STORE_WAIT
        job.unsent.append(batch)
        yield from self._copy(job, chunks, rows)
        while not job.abandoned and not job.may_send(batch):
            yield True
        job.unsent.remove(batch)

        kept = {index: row for index, row in zip(chunks, rows, strict=True) if job.end_of(index) <= job.limit}
        self._count_skipped(job, len(chunks) - len(kept))
        if kept:
            buffers = self._staging.views(list(kept.values()))
            task = job.chunks.subset(kept).store(self._store, [self._staging.slice_index], buffers)
            count = yield from self._result(self._store.submit(task))
            job.stored += count
            if count < len(kept):
                self._truncate(job, 0)
                job.abandoned = True
        job.rows -= len(rows)
        share.release(rows, failed=job.abandoned)

    def _truncate(self, job: _Store, limit: int) -> None:
        if job.queued and job.end_of(job.queued[-1]) > limit:
            self._truncate_successors(job, job.end_of(job.queued[-1]))
        before = len(job.queued) + len(job.queued_trailing)
        job.limit = min(job.limit, limit)
        job.queued = [index for index in job.queued if job.end_of(index) <= limit]
        job.queued_trailing = [index for index in job.queued_trailing if job.end_of(index) <= limit]
        self._count_skipped(job, before - len(job.queued) - len(job.queued_trailing))

    def _truncate_successors(self, job: _Store, hole: int) -> None:
        # From the last one back, so that none has successors left.
        for other in reversed(self._jobs.values()):
            if other.limit and job in other.after and other.chunks.hash_at(hole) == job.chunks.hash_at(hole):
                self._truncate(other, 0)

    def _abandon(self, job: _Store) -> None:
        job.abandoned = True
        self._truncate(job, 0)

    def _count_skipped(self, job: _Store, chunks: int) -> None:
        self._store.stats.record("store_failed_blocks" if job.abandoned else "store_dropped_blocks", chunks)
