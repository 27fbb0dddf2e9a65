"""Loads through the staging buffer, whose rows the cards share evenly."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from akv_client.chunks.geometry import ChunkList
from akv_client.host_memory.staging.pipeline import DeviceCopies, Job, Pipeline, Rows, Staging
from akv_client.transfer.block_store import HUNG_DRIVE_SECONDS
from akv_client.transfer.card_queue import Outcome, Transfer, being_served

# A card that hangs keeps its rows, so it must not have all of them.
_MAX_CARD_SHARE = 3 / 4


@dataclass(eq=False, kw_only=True)
class _Load(Job):
    transfer: Transfer
    arrived: int = 0

    @property
    def remaining(self) -> int:
        return len(self.queued)

    @property
    def is_finished(self) -> bool:
        has_work_left = self.queued or self.rows
        return not self.running_copies and (self.abandoned or not has_work_left)


class LoadPipeline(Pipeline[_Load]):
    """Reads chunks into the staging buffer and copies them to the device. A load fails as a whole.

    Args:
        staging: The worker's resources.
        rows: The rows of the buffer that loads may use.
    """

    def __init__(self, staging: Staging, rows: range) -> None:
        super().__init__(staging)
        self._rows = Rows(staging, list(rows), len(rows))
        self._rows_by_card: Counter[int] = Counter()
        self._served_at: dict[int, float] = {}

    def add(self, job_id: int, chunks: ChunkList, transfer: Transfer, device: DeviceCopies) -> None:
        """Queue a load, which starts in the next `advance`.

        Args:
            job_id: The id under which `take_finished` reports it.
            chunks: The chunks to load.
            transfer: The result of `BlockStore.create_load` for one slice of each chunk.
            device: The copies into the job's device blocks.
        """
        self._jobs[job_id] = _Load(chunks=chunks, transfer=transfer, device=device)

    def take_finished(self) -> dict[int, bool]:
        finished = {job_id: not job.abandoned for job_id, job in self._jobs.items() if job.is_finished}
        for job_id in finished:
            del self._jobs[job_id]
        return finished

    def _new_batches(self) -> Iterator[Iterator[bool]]:
        self._rows.reclaim()
        while self._rows.available and (job := self._next_job()):
            yield self._run_batch(job)
        self._abandon_starved_jobs()

    def _has_its_share(self, card: int) -> bool:
        return self._rows_by_card[card] >= self._rows.capacity * _MAX_CARD_SHARE

    def _next_job(self) -> _Load | None:
        queues: dict[int, list[_Load]] = defaultdict(list)
        for job in self._jobs.values():
            if job.queued and not self._has_its_share(job.transfer.card):
                queues[job.transfer.card].append(job)
        if not queues:
            return None
        card = min(queues, key=self._rows_by_card.__getitem__)
        return min(reversed(being_served(queues[card])), key=lambda job: job.rows)

    def _abandon_starved_jobs(self) -> None:
        """Fail the loads that wait only for rows that the gateway has not released."""
        now = time.monotonic()
        active_cards = {job.transfer.card for job in self._jobs.values() if job.rows}
        for job in self._jobs.values():
            card = job.transfer.card
            waits_for_other_cards = active_cards and not self._has_its_share(card)
            if card in active_cards or waits_for_other_cards:
                self._served_at[card] = now
            waited = now - max(self._served_at.get(card, 0), job.transfer.queued_at)
            is_hopeless = not self._store.available or not self._rows.capacity
            if job.queued and (is_hopeless or waited > self._store.options.io_timeout):
                self._fail(job)

    def _run_batch(self, job: _Load) -> Iterator[bool]:
        chunks, rows = self._rows.take(job.queued)
        job.rows += len(rows)
        self._rows_by_card[job.transfer.card] += len(rows)
        buffers = self._staging.views(rows)
        task = job.chunks.subset(chunks).load(self._store, [self._staging.slice_index], buffers, job.transfer)
        count = yield from self._result(self._store.submit(task))
        job.arrived += count
        if job.abandoned:
            self._count_unused(count)
        elif job.transfer.outcome is Outcome.STALLED:
            for other in self._jobs.values():
                if other is job or (other.queued and other.transfer.card == job.transfer.card):
                    self._fail(other)
        elif count < len(chunks):
            self._fail(job)
        yield from self._copy(job, chunks, rows)
        job.rows -= len(rows)
        # Rows that may never return stop counting against their card, whose other drives may work.
        write_off_at = time.monotonic() + HUNG_DRIVE_SECONDS
        while job.abandoned and self._store.is_busy(buffers) and time.monotonic() < write_off_at:
            yield True
        self._rows.release(rows, failed=job.abandoned)
        self._rows_by_card[job.transfer.card] -= len(rows)

    def _fail(self, job: _Load) -> None:
        self._store.stats.record("load_failed_blocks", len(job.chunks.chunks) - job.arrived)
        self._abandon(job)

    def _abandon(self, job: _Load) -> None:
        if not job.abandoned:
            job.abandoned = True
            job.queued.clear()
            self._store.cancel(job.transfer)
            self._count_unused(job.arrived)

    def _count_unused(self, chunks: int) -> None:
        self._store.stats.record("load_unused_bytes", chunks * self._staging.buffer.row_bytes)
