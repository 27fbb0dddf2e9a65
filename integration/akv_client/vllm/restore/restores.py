"""Manages each request from its lookup until its hit is loaded or recomputed. See CONTRIBUTING.md."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from vllm.config import VllmConfig
from vllm.logger import init_logger
from vllm.v1.core.block_pool import BlockPool
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.request import Request

from akv_client.restore.rule import Verdict
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.card_queue import OVERTAKE_RATIO
from akv_client.transfer.rate import Rate
from akv_client.values import LoadMiss
from akv_client.vllm import compat
from akv_client.vllm.chunks.geometry import Geometry, Span, round_down, round_up
from akv_client.vllm.chunks.lookup import Found
from akv_client.vllm.messages import LoadReport, WorkerReport
from akv_client.vllm.request_keys import RequestKeys
from akv_client.vllm.restore.admission import DeviceAdmission
from akv_client.vllm.restore.lookups import Lookups, Search
from akv_client.vllm.restore.occupancy import Occupancy, holds_blocks
from akv_client.vllm.restore.planner import CardHit, RestorePlanner, State
from akv_client.vllm.restore.prefill import PrefillTimer
from akv_client.vllm.staging.jobs import SKIPPED, Extent, LoadJob
from akv_client.vllm.transfer_params import request_limit

logger = init_logger("vllm.akv")

# A decision about a hit considers the other requests, and vLLM offers every deferred request in every step. A
# step therefore decides about at most this many hits per card, which keeps its work linear in the queue.
_HITS_PER_STEP = 32
# Once loads occupy this fraction of the device's blocks, another hit gets blocks only when its card is almost
# ready to read it.
_LOADING_FRACTION = 1 / 8


@dataclass
class _Load:
    """A load job that at least one worker has not finished.

    Attributes:
        span: The token positions that the job restores.
        workers: The number of workers that have not finished the job.
        copied: The number of workers that are ready to broadcast a divided job.
        has_failed: The job has failed in at least one worker.
    """

    job: LoadJob
    search: Search
    span: range
    workers: int
    copied: int = 0
    has_failed: bool = False
    is_stopped: bool = False

    @property
    def blocks(self) -> int:
        return sum(len(extent.blocks) for extent in self.job.extents)


@dataclass
class _Step:
    """One call of vLLM's `schedule`.

    Attributes:
        reached: The ids of the requests whose lookups or offers this step has examined.
        hits: The number of hits that this step has examined, by card.
        latest_offer: The last request that vLLM has offered, and the number of tokens that it may load.
        holds_prefill: A long prefill has been deferred.
        holds_backlog: The requests behind the front of the queue are deferred without a lookup.
        holds_queue: All further requests are deferred, so that a deferred request keeps its turn.
        lacks_blocks: A request has been deferred because too few blocks are free.
    """

    reached: set[str] = field(default_factory=set)
    hits: Counter[int] = field(default_factory=Counter)
    latest_offer: tuple[Request, int | None] | None = None
    holds_prefill: bool = False
    holds_backlog: bool = False
    holds_queue: bool = False
    lacks_blocks: bool = False


class Restores:
    """Decides which hits on the cards are loaded, and when. Use only on the scheduler's thread.

    A step waits briefly for lookups, and never for a load.

    Args:
        store: The scheduler's connection to the gateway.
        config: The engine's configuration.
        kv_config: The KV cache groups and the device's number of blocks.
        geometry: The division of prompts into chunks.
        pool: vLLM's pool of device blocks.
        block_bytes: The result of `read_bytes`.
        numbers: The generator of job numbers, shared with `Stores`.
        readers: The number of ranks that divide a load, or 1 if loads are not divided.

    Attributes:
        searches: The latest `Search` by request id. Requests that still wait for their keys are absent.
    """

    def __init__(
        self,
        store: BlockStore,
        config: VllmConfig,
        kv_config: KVCacheConfig,
        geometry: Geometry,
        pool: BlockPool,
        block_bytes: Mapping[int, int],
        numbers: Iterator[int],
        readers: int,
    ) -> None:
        self.searches: dict[str, Search] = {}
        self._store = store
        self._config = config
        self._geometry = geometry
        self._block_bytes = block_bytes
        self._numbers = numbers
        self._readers = readers
        usable_blocks = kv_config.num_blocks - 1  # vLLM reserves one block as the null block.
        self._device = DeviceAdmission(geometry, usable_blocks, compat.block_limits(config, kv_config))
        self._occupancy = Occupancy(config, self._device, pool)
        self._planner = RestorePlanner()
        self._timer = PrefillTimer(self._planner.cost)
        self._step_tokens: int = config.scheduler_config.max_num_batched_tokens
        self._lookups = Lookups(store, self._device, self._step_tokens, self._record_lookup)
        self._loads: dict[int, _Load] = {}
        self._loading_blocks = 0  # The sum of `_Load.blocks`.
        self._abandoned: dict[str, Request] = {}  # Requests that have not run since their load was stopped.
        self._fallbacks: set[str] = set()  # The ids for which `prepare_fallback` has yet to allow a load.
        self._unsent: list[LoadJob] = []
        self._broadcasts: list[int] = []
        self._cancelled: set[int] = set()
        self._reports: dict[int, LoadReport] = {}  # The latest report of each rank.
        self._current_step: _Step | None = None
        self._step_ended_at = -math.inf

    # 1. The lookup

    def add(self, request: Request, *, is_verification: bool) -> None:
        """Register a new or preempted request, and discard any earlier lookup for it."""
        is_forced = is_verification or self._store.options.always_load
        self._planner.add(request.request_id, request.num_tokens, is_forced=is_forced)
        self.searches.pop(request.request_id, None)
        self._lookups.remove(request.request_id)
        self._occupancy.remove(request)

    def search(self, request: Request, keys: RequestKeys | None) -> Search:
        """Return a request's `Search`. Queue a new lookup unless the existing search has the same keys."""
        search = self.searches.get(request.request_id)
        if search and search.keys is keys:
            return search
        search = Search(request, keys, Found())
        self.searches[request.request_id] = search
        self._lookups.add(search)
        return search

    def _record_lookup(self, search: Search) -> None:
        """Pass a lookup's result to the planner, which needs it to estimate the pending prefill."""
        self._planner.make_ready(search.request.request_id, search.found.hit)

    # 2. The offer

    def prepare_fallback(self, request: Request) -> None:
        """Let a request load its local prefix once, after vLLM has discarded a load that included a peer."""
        if request.request_id in self._fallbacks:
            self._fallbacks.remove(request.request_id)
            compat.allow_another_load(request)

    def is_out_of_turn(self, request_id: str, on_device: int) -> bool:
        """Return True if a request must be deferred without an `offer`, because of the requests ahead of it.

        vLLM may traverse its whole queue in every step, so this check must be cheap.
        """
        step = self._step()
        if step.holds_queue or (step.holds_backlog and self._lookups.is_in_backlog(request_id)):
            return True
        search = self.searches.get(request_id)
        if search is None or search.found.hit <= on_device or search.has_given_up:
            return False
        return step.holds_backlog and step.hits[search.found.card] >= _HITS_PER_STEP

    def offer(self, search: Search, on_device: int) -> int | None:
        """Decide how many tokens a request loads from the cards.

        Args:
            search: The request's current search.
            on_device: The number of tokens that vLLM found in its own prefix cache.

        Returns:
            The number of tokens to load after `on_device`, or None to defer the request to a later step.
        """
        self._settle_latest_offer()
        search.on_device = on_device
        search.loaded = 0
        search.requested = 0
        tokens = self._examine(search)
        self._step().latest_offer = (search.request, tokens)
        return tokens

    @property
    def lacks_blocks(self) -> bool:
        """True if `offer` has deferred a request in this step because too few blocks are free."""
        return self._step().lacks_blocks

    def _settle_latest_offer(self) -> None:
        """Record whether vLLM admitted the last request. vLLM reports some allocations only steps later."""
        if offer := self._step().latest_offer:
            request, tokens = offer
            if holds_blocks(request):
                self._lookups.remove(request.request_id)
                self._occupancy.add(request, is_restore=bool(tokens))

    def _examine(self, search: Search) -> int | None:
        step = self._step()
        request = search.request
        if not self._lookups.await_first(search):
            step.reached.add(request.request_id)
            step.holds_backlog = True
            return None
        tokens = self._choose_tokens(search)
        # vLLM stops at a request that does not fit, whereas a deferral makes it traverse the whole queue.
        if tokens is None or self._occupancy.is_too_large(request, search.on_device):
            return tokens
        if not self._occupancy.has_room(request, is_restore=bool(tokens)):
            step.lacks_blocks = True
            step.holds_queue = True
            return None
        found = search.found
        if self._may_load(search) and not search.has_given_up and not self._lookups.await_fresh(search):
            step.holds_queue = True
            return None
        return tokens if search.found == found else self._examine(search)

    def _choose_tokens(self, search: Search) -> int | None:
        step = self._step()
        request_id = search.request.request_id
        span = range(search.on_device, self._loadable_end(search))
        if span and step.hits[search.found.card] >= _HITS_PER_STEP:
            step.holds_backlog = True
            return None
        step.reached.add(request_id)
        while span:
            step.hits[search.found.card] += 1
            if self._is_being_loaded(search, span):
                return None
            if self._queue_and_accept(search, span):
                may_start = self._may_take_blocks(request_id) and self._device_admits(search.request)
                return len(span) if may_start else None
            search.give_up(span, LoadMiss.DECLINED)
            span = range(search.on_device, self._loadable_end(search))
        self._planner.make_ready(request_id, search.on_device)
        if self._holds_prefill(request_id):
            step.holds_prefill = True
            step.holds_backlog = True
            return None
        return 0

    def _queue_and_accept(self, search: Search, span: range) -> bool:
        """Queue a hit in the planner, and return False if the rule declines any of its parts."""
        parts = self._describe_hit(search, span)
        self._planner.queue(search.request.request_id, *parts)
        verdicts = (self._evaluate(search, part) for part in parts)
        return all(verdict is None or verdict.loads for verdict in verdicts)

    def _may_load(self, search: Search) -> bool:
        assert self._config.kv_transfer_config is not None
        return self._config.kv_transfer_config.is_kv_consumer and not compat.ignores_connector(search.request)

    def _loadable_end(self, search: Search) -> int:
        if not self._may_load(search):
            return 0
        end = search.fallback if search.has_given_up else search.found.hit
        limit = search.on_device + request_limit(search.request, "max_load_tokens")
        if end <= limit:
            return end
        return 0 if self._geometry.needs_checkpoints else round_down(limit, self._geometry.chunk_tokens)

    def _is_being_loaded(self, search: Search, span: range) -> bool:
        """Return True if the request should wait for another load that contains the start of this hit.

        The request will then find the shared blocks in vLLM's prefix cache. The shared part must be a
        substantial fraction of the other load: reading a common system prompt twice is faster than waiting
        for a whole conversation.
        """
        assert search.keys is not None
        hashes = search.keys.hashes()
        for other in self._loads.values():
            if other.job.hashes[0] != hashes[0]:
                continue
            shared_end = max(span.start, other.span.start) + len(other.span) // OVERTAKE_RATIO
            position = shared_end // self._geometry.chunk_tokens
            is_in_both = shared_end < min(span.stop, other.span.stop) and not other.is_stopped
            if is_in_both and other.job.hashes[position] == hashes[position]:
                return True
        return False

    def _may_take_blocks(self, request_id: str) -> bool:
        """Return False if a load would occupy scarce device blocks while it is queued behind other loads.

        Requests are deferred only when loads already occupy many blocks, because a deferred request cannot
        load from vLLM's CPU tier either.
        """
        are_scarce = self._loading_blocks >= self._device.blocks * _LOADING_FRACTION
        return not are_scarce or self._planner.is_due(request_id)

    def _device_admits(self, request: Request) -> bool:
        # Count the requests whose loads were stopped, because vLLM still reserves blocks for them. Otherwise
        # a load that is ahead of such a request in vLLM's queue could wait for those blocks forever.
        others = set(self._abandoned.values())
        if self._geometry.needs_checkpoints:  # vLLM's own reservations cover only full attention.
            others.update(self._occupancy.waiting())
        return self._device.admits(request.num_tokens, [other.num_tokens for other in others - {request}])

    def _holds_prefill(self, request_id: str) -> bool:
        if len(self._planner.prefill(request_id)) <= self._step_tokens:
            return False
        step = self._step()
        now = time.monotonic()
        return self._planner.hold_prefill(request_id, step.reached, now, is_behind_held=step.holds_prefill)

    def _evaluate(self, search: Search, part: CardHit | None = None) -> Verdict | None:
        """Apply the load-or-recompute rule to a QUEUED or LOADING hit. Return None if no decision is due."""
        verdict = self._planner.evaluate(search.request.request_id, time.monotonic(), part)
        if verdict and not search.has_given_up:
            search.verdict = verdict
        return verdict

    # 3. The load

    def load(self, request: Request, tables: compat.BlockTables, tokens: int, store_limit: int) -> None:
        """Create the job that loads `tokens` tokens of a request's hit into the blocks in `tables`.

        `store_limit` is the token position up to which the request will store its chunks.
        """
        search = self.searches[request.request_id]
        span = range(search.on_device, search.on_device + tokens)
        # vLLM may accept fewer tokens than were offered. If the request cannot resume at that position, the
        # job gets no extents. The workers then report a failure, and vLLM recomputes the hit.
        found = search.found
        is_possible = self._can_resume(found, span.stop)
        parts = self._describe_hit(search, span)
        spans = [each for part in parts for each in self._spans(part.span, span)] if is_possible else []
        extents = [self._destination(each, tables, span) for each in spans]
        assert search.keys is not None
        hashes = search.keys.hashes()[: found.hit // self._geometry.chunk_tokens]
        job = LoadJob(
            next(self._numbers), request.request_id, self._geometry, hashes, extents, parts[-1].card, tokens
        )
        job.is_divided = self._readers > 1
        reads_from_peer = found.own_card not in (0, job.card)
        job.will_store = reads_from_peer and span.stop <= store_limit
        if len(parts) > 1:
            job.own_card = found.own_card
            job.own_extents = len(self._spans(parts[0].span, span))
        self._loads[job.number] = _Load(job, search, span, self._config.parallel_config.world_size)
        self._loading_blocks += self._loads[job.number].blocks
        self._unsent.append(job)
        search.loaded = tokens
        search.requested = tokens
        if not request.is_finished():  # vLLM may allocate for a request that was aborted meanwhile.
            self._planner.start_load(request.request_id, *parts)

    def _can_resume(self, found: Found, position: int) -> bool:
        if self._geometry.needs_checkpoints:
            return position in (found.hit, found.own_hit)
        return self._geometry.resumes_anywhere or position % self._geometry.chunk_tokens == 0

    def record_wait(self, request: Request) -> None:
        """Record that a request waits for a load, which may belong to another connector."""
        if self._planner.state(request.request_id) is not State.LOADING:
            self._planner.make_ready(request.request_id, request.num_computed_tokens)

    def _spans(self, part: range, span: range) -> list[Span]:
        """Return what is read for a part of the positions in `span`. The last part has the checkpoint."""
        checkpoint = self._geometry.checkpoint(span.start, span.stop) if part.stop == span.stop else []
        return self._geometry.prefix(part.start, part.stop) + checkpoint

    def _describe_hit(self, search: Search, span: range) -> list[CardHit]:
        """Divide `span` into its local prefix and its rest, and omit an empty part."""
        found = search.found
        own_tokens = max(0, found.own_hit - span.start)

        def describe(card: int, part: range) -> CardHit:
            spans = self._spans(part, span)
            size = sum(self._geometry.block_count(each) * self._block_bytes[each.group] for each in spans)
            return CardHit(card, max(size, 1), part, self._geometry.is_divisible)

        parts = ((found.own_card, span[:own_tokens]), (found.card, span[own_tokens:]))
        return [describe(card, part) for card, part in parts if part]

    def _destination(self, part: Span, tables: compat.BlockTables, span: range) -> Extent:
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

    def receive(self, report: WorkerReport) -> None:
        """Record the slowest worker's progress, and complete the loads that all workers have finished."""
        parallel = self._config.parallel_config
        for progress in report.loads:
            offset = time.monotonic() - progress.clock
            # A worker measures a rate only while it has a backlog, and the other readers then have one too.
            rates = {
                card: Rate(speed * self._readers, at + offset, lifetime)
                for card, (speed, at, lifetime) in progress.rates.items()
            }
            self._reports[progress.rank] = LoadReport(progress.rank, progress.remaining, rates, 0)
        if report.loads:
            all_rates = [progress.rates for progress in self._reports.values()]
            cards = set(all_rates[0]).intersection(*all_rates)
            self._planner.rates = {card: min(rates[card] for rates in all_rates) for card in cards}
        for number, load in list(self._loads.items()):
            load.has_failed |= number in report.failed
            load.workers -= report.ended[number]
            load.copied += report.copied[number]
            if report.copied[number] and load.copied == parallel.world_size:
                self._broadcasts.append(number)
            self._update_load(load)

    def _update_load(self, load: _Load) -> None:
        number = load.job.number
        request_id = load.job.request_id
        remaining = [each.remaining[number] for each in self._reports.values() if number in each.remaining]
        is_running = load.workers and self._is_awaited(load)
        if is_running and remaining:
            self._planner.record_progress(request_id, max(remaining))
        # If the fastest worker fails on a peer, the other workers must still complete the local prefix.
        if load.has_failed and not (is_running and self._planner.is_in_local_prefix(request_id)):
            self._stop(load, LoadMiss.FAILED)
        if not load.workers:
            del self._loads[number]
            self._loading_blocks -= load.blocks
            if self._is_awaited(load):
                self._planner.make_ready(request_id, load.span.stop)

    def _is_awaited(self, load: _Load) -> bool:
        return not load.is_stopped and not load.search.request.is_finished()

    def _stop(self, load: _Load, reason: LoadMiss) -> None:
        if self._is_awaited(load):
            self._planner.cancel_load(load.job.request_id)
            load.search.give_up(load.span, reason)
            if load.job.own_card and not self._geometry.is_divisible:
                self._fallbacks.add(load.job.request_id)
            load.search.loaded = 0
            self._abandoned[load.job.request_id] = load.search.request
        if not load.is_stopped:
            self._cancelled.add(load.job.number)
        load.is_stopped = True

    # 4. The steps, and the end of a request

    def _step(self) -> _Step:
        """Return the state of the current scheduler step, which the first call begins."""
        if self._current_step is None:
            self._timer.poll()
            duration = max(time.monotonic() - self._step_ended_at, self._timer.seconds_in_flight)
            self._current_step = _Step()
            self._lookups.begin_step(duration)
        return self._current_step

    def end_step(self, output: SchedulerOutput, requests: Mapping[str, Request]) -> None:
        """Record the scheduled prefill, and cancel loads that are too slow or whose request was aborted."""
        self._settle_latest_offer()
        self._occupancy.end_step()
        prefills = []
        for request_id, tokens in output.num_scheduled_tokens.items():
            if not self._planner.prefill(request_id):
                continue
            request = requests[request_id]
            span = range(request.num_computed_tokens, request.num_computed_tokens + tokens)
            if self._planner.state(request_id) is not State.COMPUTING:
                if self._abandoned.pop(request_id, None):
                    compat.correct_cached_tokens(request)
                if search := self.searches.get(request_id):
                    self._report_outcome(search, span.start)
            prefills.append((request, span))
            self._planner.record_step(request_id, range(span.stop, request.num_tokens))
        self._timer.on_scheduled(prefills)
        self._review_loads()
        self._current_step = None
        self._step_ended_at = time.monotonic()

    def _review_loads(self) -> None:
        decisions: Counter[int] = Counter()
        for load in self._loads.values():
            card = load.search.found.card
            if not self._is_awaited(load):
                self._stop(load, LoadMiss.DECLINED)
            elif decisions[card] < _HITS_PER_STEP and (verdict := self._evaluate(load.search)):
                decisions[card] += 1
                if not verdict.loads:
                    self._stop(load, LoadMiss.DECLINED)

    def _report_outcome(self, search: Search, start: int) -> None:
        """Log the load-or-recompute decision, and count the restored tokens and the recomputed chunks.

        `start` is the first position that the request computes, after the loads of all connectors.
        """
        self._store.client.count_restored_tokens(min(search.requested, start - search.on_device))
        # The last token is computed even after a complete hit.
        is_recomputed = start + 1 < search.found.prefix
        if search.verdict and search.verdict.loads:
            logger.debug("akv: request %s %s", search.request.request_id, search.verdict)
        elif search.verdict and start + 1 < search.found.hit:
            logger.info("akv: request %s %s", search.request.request_id, search.verdict)
            self._store.stats.record("declined_loads", 1)
        if is_recomputed:  # The gateway counted these chunks as hits, and must correct its hit ratio.
            chunk_tokens = self._geometry.chunk_tokens
            chunks = search.found.prefix // chunk_tokens - start // chunk_tokens
            slices = sum(len(self._geometry.slices[span.group]) for span in self._geometry.prefix(0, 1))
            self._store.client.count_misses(search.miss_reason, chunks * slices)

    def take_jobs(self) -> tuple[list[LoadJob], list[int], set[int]]:
        """Return the new load jobs, and the numbers of the jobs to broadcast and to cancel."""
        jobs = (self._unsent, self._broadcasts, self._cancelled)
        self._unsent = []
        self._broadcasts = []
        self._cancelled = set()
        return jobs

    def remove(self, request_id: str) -> None:
        """Remove a finished request. If its load is still running, the next `end_step` cancels the load."""
        self._planner.remove(request_id)
        self._fallbacks.discard(request_id)
        self._abandoned.pop(request_id, None)
        self._lookups.remove(request_id)
        if search := self.searches.pop(request_id, None):
            self._occupancy.remove(search.request)
