"""Creates the jobs that load hits, and tracks each job until all workers have finished it."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from akv_client.transfer.card_queue import OVERTAKE_RATIO
from akv_client.transfer.rate import Rate
from akv_client.values import MEMORY_CARD, LoadMiss
from akv_client.vllm.chunks.geometry import Geometry, Span, round_down, round_up
from akv_client.vllm.chunks.lookup import Found
from akv_client.vllm.chunks.sharing import Readers
from akv_client.vllm.restore.planner import RestorePlanner
from akv_client.vllm.restore.record import CardHit, Record
from akv_client.vllm.staging.jobs import SKIPPED, Extent, LoadJob

if TYPE_CHECKING:
    from akv_client.vllm.compat import BlockTables
    from akv_client.vllm.messages import LoadReport, WorkerReport

HITS_PER_STEP = 32
"""A step decides about at most this many hits per card, which keeps its work linear in the queue.

A decision about a hit considers the other requests.
"""


@dataclass
class _Load:
    """A load job that at least one worker has not finished. The job can outlive an aborted request.

    Attributes:
        span: The token positions that the job restores.
        parts: The parts of `span`.
        workers: The number of workers that have not finished the job.
        copied: The number of workers that are ready to broadcast a divided job.
        has_failed: The job has failed in at least one worker.
    """

    job: LoadJob
    record: Record
    span: range
    parts: list[CardHit]
    workers: int
    copied: int = 0
    has_failed: bool = False
    is_stopped: bool = False

    @property
    def blocks(self) -> int:
        return sum(len(extent.blocks) for extent in self.job.extents)

    @property
    def is_awaited(self) -> bool:
        return not self.is_stopped and not self.record.request.is_finished()


class Loads:
    """An engine's load jobs. Use only on the scheduler's thread. No method blocks.

    Args:
        planner: The owner of the requests' records.
        geometry: The division of prompts into chunks.
        readers: The division of loads among the workers.
        numbers: The generator of job numbers, shared with `Stores`.

    Attributes:
        blocks: The number of device blocks that the jobs fill.
    """

    def __init__(
        self, planner: RestorePlanner, geometry: Geometry, readers: Readers, numbers: Iterator[int]
    ) -> None:
        self.blocks = 0
        self._planner = planner
        self._geometry = geometry
        self._readers = readers
        self._numbers = numbers
        self._loads: dict[int, _Load] = {}
        self._unsent: list[LoadJob] = []
        self._broadcasts: list[int] = []
        self._cancelled: set[int] = set()
        self._remaining: dict[int, dict[int, int]] = {}  # The latest `LoadReport.remaining` of each rank.
        self._rates: dict[int, dict[int, Rate]] = {}  # The latest rates of each rank, by card.

    def count_awaited(self) -> int:
        """Return the number of requests that wait for their load."""
        return sum(load.is_awaited for load in self._loads.values())

    def describe_hit(self, found: Found, span: range) -> list[CardHit]:
        """Divide `span` into its parts in memory, on an own card and on any other card. None is empty."""
        sources = (
            (MEMORY_CARD, found.memory_hit(span.start)),
            (found.own_card, found.own_hit),
            (found.card, span.stop),
        )
        parts: list[CardHit] = []
        start = span.start
        for card, end in sources:
            if part := range(start, min(end, span.stop)):
                parts.append(self._describe_part(found, card, part, span))
                start = part.stop
        return parts

    def _describe_part(self, found: Found, card: int, part: range, span: range) -> CardHit:
        block_bytes = self._readers.block_bytes
        spans = self._spans(part, span)
        size = sum(self._geometry.block_count(each) * block_bytes[each.group] for each in spans)
        fallback = part.start
        if self._geometry.needs_checkpoints:
            fallback = max([span.start, *(end for end in found.checkpoints if end <= part.start)])
        return CardHit(card, max(size, 1), part, self._geometry.is_divisible, part.start - fallback)

    def is_being_loaded(self, record: Record, span: range) -> bool:
        """Return True if a request should wait for another load that contains the start of its hit `span`.

        The request will then find the shared blocks in vLLM's prefix cache. The shared part must be a
        substantial fraction of the other load: reading a common system prompt twice is faster than waiting
        for a whole conversation. A hit in memory never waits for a load from a card, and no request waits for
        a load with a worse priority.
        """
        hashes = record.search.hashes()
        is_in_memory = record.search.found.memory_hit(span.start) >= span.stop
        for other in self._loads.values():
            if other.job.hashes[0] != hashes[0] or (is_in_memory and other.job.card != MEMORY_CARD):
                continue
            if other.record.priority > record.priority:
                continue
            shared_end = max(span.start, other.span.start) + len(other.span) // OVERTAKE_RATIO
            position = shared_end // self._geometry.chunk_tokens
            is_in_both = shared_end < min(span.stop, other.span.stop) and not other.is_stopped
            if is_in_both and other.job.hashes[position] == hashes[position]:
                return True
        return False

    # Starting a load

    def start(self, record: Record, tables: BlockTables, tokens: int, store_limit: int) -> None:
        """Create the job that loads `tokens` tokens of a request's hit into the blocks in `tables`.

        `store_limit` is the token position up to which the request will store its chunks.
        """
        search = record.search
        span = range(search.on_device, search.on_device + tokens)
        parts = self.describe_hit(search.found, span)
        job = self._create_job(record, tables, span, parts)
        reads_from_peer = search.found.own_card not in (0, job.card) and job.card != MEMORY_CARD
        job.will_store = reads_from_peer and span.stop <= store_limit
        self._loads[job.number] = _Load(job, record, span, parts, self._readers.workers)
        self.blocks += self._loads[job.number].blocks
        self._unsent.append(job)
        search.loaded = tokens
        search.requested = tokens
        if not record.request.is_finished():  # vLLM may allocate for a request that was aborted meanwhile.
            self._planner.start_load(record, *parts)

    def _create_job(self, record: Record, tables: BlockTables, span: range, parts: list[CardHit]) -> LoadJob:
        found = record.search.found
        # vLLM may accept fewer tokens than were offered. If the request cannot resume at that position, the
        # job gets no extents. The workers then report a failure, and vLLM recomputes the hit.
        is_possible = self._can_resume(found, span.stop)
        spans = [each for part in parts for each in self._spans(part.span, span)] if is_possible else []
        extents = [self._destination(each, tables, span) for each in spans]
        hashes = record.search.hashes()[: found.hit // self._geometry.chunk_tokens]
        request_id = record.request.request_id
        job = LoadJob(
            next(self._numbers), request_id, self._geometry, hashes, extents, parts[-1].card, len(span)
        )
        job.priority = record.priority
        job.tenant = record.tenant
        job.is_divided = self._readers.divide_loads
        job.nearer_parts = [(part.card, len(self._spans(part.span, span))) for part in parts[:-1]]
        return job

    def _can_resume(self, found: Found, position: int) -> bool:
        if self._geometry.needs_checkpoints:
            return position in found.checkpoints
        return self._geometry.resumes_anywhere or position % self._geometry.chunk_tokens == 0

    def _spans(self, part: range, span: range) -> list[Span]:
        """Return what is read for a part of the positions in `span`. The last part has the checkpoint."""
        checkpoint = self._geometry.checkpoint(span.start, span.stop) if part.stop == span.stop else []
        return self._geometry.prefix(part.start, part.stop) + checkpoint

    def _destination(self, part: Span, tables: BlockTables, span: range) -> Extent:
        """Return the device blocks into which the chunks of `part` are loaded.

        `span` is the range of token positions to restore. Chunks are read whole, so the first chunk may
        overlap tokens that are already in vLLM's prefix cache, and the last chunk may extend past the tokens
        that vLLM requested. The blocks outside `span` are marked `SKIPPED`.
        """
        group = self._geometry.groups[part.group]
        start = max(part.start, round_down(span.start, group.block_tokens))
        end = round_up(span.stop, group.block_tokens)
        table = tables[part.group][self._geometry.blocks(Span(part.group, start, end))]
        before = [SKIPPED] * ((start - part.start) // group.block_tokens)
        after = [SKIPPED] * ((part.end - end) // group.block_tokens)
        return Extent(
            part, before + [SKIPPED if block.is_null else block.block_id for block in table] + after
        )

    def take_jobs(self) -> tuple[list[LoadJob], list[int], set[int]]:
        """Return the new load jobs, and the numbers of the jobs to broadcast and to cancel."""
        jobs = (self._unsent, self._broadcasts, self._cancelled)
        self._unsent = []
        self._broadcasts = []
        self._cancelled = set()
        return jobs

    # Progress and completion

    def receive(self, report: WorkerReport) -> None:
        """Record the slowest worker's progress, and complete the loads that all workers have finished."""
        if report.loads:
            self._record_reports(report.loads)
        for number, load in list(self._loads.items()):
            load.has_failed |= number in report.failed
            load.workers -= report.ended[number]
            load.copied += report.copied[number]
            if report.copied[number] and load.copied == self._readers.workers:
                self._broadcasts.append(number)
            self._update(load)

    def _record_reports(self, reports: list[LoadReport]) -> None:
        for report in reports:
            offset = time.monotonic() - report.clock
            self._remaining[report.rank] = report.remaining
            # A worker measures a rate only while it has a backlog, and the other readers then have one too.
            self._rates[report.rank] = {
                card: Rate(speed * self._readers.per_load, at + offset, lifetime)
                for card, (speed, at, lifetime) in report.rates.items()
            }
        all_rates = list(self._rates.values())
        cards = set(all_rates[0]).intersection(*all_rates)
        self._planner.rates = {card: min(rates[card] for rates in all_rates) for card in cards}

    def _update(self, load: _Load) -> None:
        number = load.job.number
        remaining = [of_rank[number] for of_rank in self._remaining.values() if number in of_rank]
        is_running = load.workers and load.is_awaited
        if is_running and remaining:
            self._planner.record_progress(load.record, max(remaining))
        # If the fastest worker fails in the last part, the other workers must still complete the others.
        if load.has_failed and not (is_running and load.record.has_later_parts):
            self._stop(load, LoadMiss.FAILED)
        if not load.workers:
            del self._loads[number]
            self.blocks -= load.blocks
            if load.is_awaited:
                self._planner.make_ready(load.record, load.span.stop)

    def review(self) -> None:
        """Cancel the loads that have become too slow, and those whose request was aborted."""
        decisions: Counter[int] = Counter()
        for load in self._loads.values():
            card = load.job.card
            if not load.is_awaited:
                self._stop(load, LoadMiss.DECLINED)
            elif decisions[card] < HITS_PER_STEP:
                verdict = self._planner.evaluate(load.record, time.monotonic())
                decisions[card] += verdict is not None
                if verdict and not verdict.loads:
                    self._stop(load, LoadMiss.DECLINED)

    def _stop(self, load: _Load, reason: LoadMiss) -> None:
        record = load.record
        if load.is_awaited:
            self._planner.cancel_load(record)
            record.search.give_up(load.parts, reason)
            record.search.loaded = 0
            has_fallback = record.search.fallback > load.span.start
            record.needs_fallback |= has_fallback and not self._geometry.is_divisible
            record.is_abandoned = True
        if not load.is_stopped:
            self._cancelled.add(load.job.number)
        load.is_stopped = True
