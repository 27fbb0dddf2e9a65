"""Takes each request from its lookup to its restore or recompute. CONTRIBUTING.md walks through one."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, wait
from dataclasses import dataclass, field

from vllm.config import VllmConfig
from vllm.logger import init_logger
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.request import Request, RequestStatus

from akv_client.restore.rule import Verdict
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.card_queue import OVERTAKE_RATIO
from akv_client.transfer.rate import Rate
from akv_client.values import LoadMiss
from akv_client.vllm import compat
from akv_client.vllm.chunks.geometry import Geometry, Span, round_down, round_up
from akv_client.vllm.chunks.lookup import Found, look_up
from akv_client.vllm.messages import LoadReport, WorkerReport
from akv_client.vllm.request_keys import RequestKeys
from akv_client.vllm.restore.admission import DeviceAdmission
from akv_client.vllm.restore.planner import CardHit, RestorePlanner, State
from akv_client.vllm.restore.prefill import PrefillTimer
from akv_client.vllm.staging.jobs import SKIPPED, Extent, LoadJob
from akv_client.vllm.support import request_limit

logger = init_logger("vllm.akv")

# A request whose lookup is not awaited loses a whole step, so a step waits for this part of its duration.
_LOOKUP_WAIT_FRACTION = 1 / 4
_MAX_LOOKUP_WAIT = 0.015
# Once loads hold this fraction of the device's blocks, a further hit waits for its card without blocks.
_LOADING_FRACTION = 1 / 8


@dataclass
class Search:
    """One attempt to restore a request, from its arrival or preemption. Positions are in tokens.

    Attributes:
        keys: None if the request bypasses the cache.
        lookup: None if it does, or if the gateway is unavailable.
        on_device: The end of vLLM's own hit, as of the latest offer.
        loaded: The tokens that a load supplies.
        miss_reason: The reason for which the request computes chunks that the lookup has found.
        verdict: The rule's latest decision about its hit.
    """

    request: Request
    keys: RequestKeys | None
    lookup: Future[Found] | None
    on_device: int = 0
    loaded: int = 0
    miss_reason: LoadMiss = LoadMiss.UNUSABLE
    verdict: Verdict | None = None

    @property
    def found(self) -> Found:
        """The result of the lookup, which is a miss while that runs."""
        has_result = self.lookup is not None and self.lookup.done() and self.lookup.exception() is None
        return self.lookup.result() if self.lookup and has_result else Found()

    @property
    def has_failed(self) -> bool:
        return self.miss_reason is LoadMiss.FAILED


@dataclass
class _Load:
    """A load that some workers have not ended.

    Attributes:
        span: The positions that it restores.
        workers: The number of those workers.
    """

    job: LoadJob
    search: Search
    span: range
    workers: int
    is_stopped: bool = False


@dataclass
class _Step:
    """One call of vLLM's `schedule`.

    Attributes:
        lookup_wait: The seconds for which it may still wait for lookups.
        reached: The requests that vLLM has asked about.
    """

    lookup_wait: float
    reached: set[str] = field(default_factory=set)


class Restores:
    """Decides which hits on the cards are loaded, and when. For the scheduler's thread.

    A step waits for lookups for at most `_MAX_LOOKUP_WAIT`, and never for a load.

    Args:
        store: The scheduler's connection to the gateway.
        config: The engine's configuration.
        kv_config: The KV cache groups and the device's number of blocks.
        geometry: The division of prompts into chunks.
        block_bytes: The size of a block of each group, in the worker in which it is largest.
        numbers: The source of job numbers.

    Attributes:
        searches: The latest search of each request that has been identified.
    """

    def __init__(
        self,
        store: BlockStore,
        config: VllmConfig,
        kv_config: KVCacheConfig,
        geometry: Geometry,
        block_bytes: Mapping[int, int],
        numbers: Iterator[int],
    ) -> None:
        self.searches: dict[str, Search] = {}
        self._store = store
        self._config = config
        self._geometry = geometry
        self._block_bytes = block_bytes
        self._numbers = numbers
        self._is_divisible = len(kv_config.kv_cache_groups) == 1 and not geometry.needs_checkpoints
        usable_blocks = kv_config.num_blocks - 1  # One is a null block.
        self._device = DeviceAdmission(geometry, usable_blocks, compat.block_limits(config, kv_config))
        self._planner = RestorePlanner()
        self._timer = PrefillTimer(self._planner.cost)
        self._looking_up: set[str] = set()
        self._loads: dict[int, _Load] = {}
        self._abandoned: dict[str, Request] = {}  # Their loads were stopped, and they have not run since.
        self._unsent: list[LoadJob] = []
        self._cancelled: set[int] = set()
        self._reports: dict[int, LoadReport] = {}  # The latest of each rank.
        self._current_step: _Step | None = None
        self._step_ended_at = -math.inf

    # 1. The lookup

    def add(self, request: Request, *, is_probe: bool) -> None:
        """Note that a request has arrived or was preempted, and so needs a search."""
        is_forced = is_probe or self._store.options.always_load
        self._planner.add(request.request_id, request.num_tokens, is_forced=is_forced)
        self.searches.pop(request.request_id, None)
        self._looking_up.discard(request.request_id)

    def search(self, request: Request, keys: RequestKeys | None) -> Search:
        """Start a request's lookup, unless it has one with the same keys."""
        search = self.searches.get(request.request_id)
        if search and search.keys is keys:
            return search
        lookup = None
        if keys and keys.hashes() and self._store.available:
            # vLLM computes the last token again, for which a checkpoint at the very end is too late.
            limit = request.num_tokens - self._geometry.needs_checkpoints
            lookup = self._store.submit(look_up(self._store, self._geometry, keys.hashes()[:], limit))
        self.searches[request.request_id] = Search(request, keys, lookup)
        self._looking_up.add(request.request_id)
        return self.searches[request.request_id]

    # 2. The offer

    def offer(self, search: Search, on_device: int) -> int | None:
        """Return the tokens after `on_device` that a request can load, or None if it has to wait."""
        request_id = search.request.request_id
        search.on_device = on_device
        search.loaded = 0
        self._step().reached.add(request_id)
        if search.lookup and not self._await_lookup(search.lookup):
            return None
        self._looking_up.discard(request_id)
        span = range(on_device, self._loadable_end(search))
        if span:
            if self._is_being_loaded(search, span):
                return None
            self._planner.queue(request_id, self._describe_hit(search, span))
            if self._judge(search):
                may_start = self._may_take_blocks(request_id) and self._device_admits(search.request)
                return len(span) if may_start else None
            search.miss_reason = LoadMiss.DECLINED
        self._planner.make_ready(request_id, on_device)
        return None if self._holds_prefill(request_id) else 0

    def _await_lookup(self, lookup: Future[Found]) -> bool:
        step = self._step()
        if not lookup.done() and step.lookup_wait > 0:
            started = time.monotonic()
            wait([lookup], step.lookup_wait)
            step.lookup_wait -= time.monotonic() - started
        return lookup.done()

    def _loadable_end(self, search: Search) -> int:
        request = search.request
        assert self._config.kv_transfer_config is not None
        may_load = self._config.kv_transfer_config.is_kv_consumer and not compat.ignores_connector(request)
        if not may_load or search.miss_reason is not LoadMiss.UNUSABLE:
            return 0
        limit = search.on_device + request_limit(request, "max_load_tokens")
        if search.found.hit <= limit:
            return search.found.hit
        return 0 if self._geometry.needs_checkpoints else round_down(limit, self._geometry.chunk_tokens)

    def _is_being_loaded(self, search: Search, span: range) -> bool:
        """Return True if another load will soon have put the beginning of this hit on the device.

        A shared system prompt is read again, rather than waiting for another whole conversation.
        """
        assert search.keys is not None
        hashes = search.keys.hashes()
        for other in self._loads.values():
            shared_end = max(span.start, other.span.start) + len(other.span) // OVERTAKE_RATIO
            position = shared_end // self._geometry.chunk_tokens
            is_in_both = shared_end < min(span.stop, other.span.stop) and not other.is_stopped
            if is_in_both and other.job.hashes[position] == hashes[position]:
                return True
        return False

    def _may_take_blocks(self, request_id: str) -> bool:
        """Return False if a hit would only occupy scarce blocks while its card serves other loads.

        Deferring is the exception, because a deferred request cannot load from vLLM's CPU tier either.
        """
        held = sum(len(extent.blocks) for load in self._loads.values() for extent in load.job.extents)
        return held < self._device.blocks * _LOADING_FRACTION or self._planner.is_due(request_id)

    def _device_admits(self, request: Request) -> bool:
        # vLLM still reserves blocks for a request whose load was stopped. A load that is ahead of that
        # request in the queue would wait for the reserved blocks forever.
        others = set(self._abandoned.values())
        if self._geometry.needs_checkpoints:  # vLLM's own reservations cover only full attention.
            requests = (search.request for search in self.searches.values())
            waiting = (other for other in requests if other.status is not RequestStatus.RUNNING)
            others.update(other for other in waiting if other.num_computed_tokens)
        return self._device.admits(request.num_tokens, [other.num_tokens for other in others - {request}])

    def _holds_prefill(self, request_id: str) -> bool:
        is_long = (
            len(self._planner.prefill(request_id)) > self._config.scheduler_config.max_num_batched_tokens
        )
        return is_long and self._planner.hold_prefill(request_id, self._step().reached, time.monotonic())

    def _judge(self, search: Search) -> bool:
        """Apply the rule to a QUEUED or LOADING hit, and return False if the hit is to be recomputed."""
        verdict = self._planner.judge(search.request.request_id, time.monotonic())
        if verdict is None:
            return True
        search.verdict = verdict
        return verdict.loads

    # 3. The load

    def load(self, request: Request, tables: compat.BlockTables, tokens: int) -> None:
        """Create the job that loads the `tokens` of a request's offer into its new blocks."""
        search = self.searches[request.request_id]
        span = range(search.on_device, search.on_device + tokens)
        # vLLM may shorten a hit, and a hybrid model then has no checkpoint at its end.
        is_possible = span.stop == search.found.hit or not self._geometry.needs_checkpoints
        spans = self._spans(span) if is_possible else []
        extents = [self._destination(part, tables, span) for part in spans]
        assert search.keys is not None
        hashes = search.keys.hashes()[: search.found.hit // self._geometry.chunk_tokens]
        hit = self._describe_hit(search, span)
        job = LoadJob(
            next(self._numbers), request.request_id, self._geometry, hashes, extents, hit.card, tokens
        )
        self._loads[job.number] = _Load(job, search, span, self._config.parallel_config.world_size)
        self._unsent.append(job)
        search.loaded = tokens
        if not request.is_finished():  # vLLM may allocate for a request that was aborted meanwhile.
            self._planner.start_load(request.request_id, hit)

    def record_wait(self, request: Request) -> None:
        """Note that a request waits for a load, which may be another connector's."""
        if self._planner.state(request.request_id) is not State.LOADING:
            self._planner.make_ready(request.request_id, request.num_computed_tokens)

    def _spans(self, span: range) -> list[Span]:
        return self._geometry.prefix(span.start, span.stop) + self._geometry.checkpoint(span.start, span.stop)

    def _describe_hit(self, search: Search, span: range) -> CardHit:
        sizes = (
            self._geometry.block_count(part) * self._block_bytes[part.group] for part in self._spans(span)
        )
        return CardHit(search.found.card, max(sum(sizes), 1), span, self._is_divisible)

    def _destination(self, part: Span, tables: compat.BlockTables, span: range) -> Extent:
        """Find a span's blocks. Its chunks may reach into a local hit, or beyond a shortened one."""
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
        """Follow the slowest worker's progress, and end the loads that all workers have ended."""
        for progress in report.loads:
            offset = time.monotonic() - progress.clock
            rates = {card: Rate(speed, at + offset) for card, (speed, at) in progress.rates.items()}
            self._reports[progress.rank] = LoadReport(progress.rank, progress.remaining, rates, 0)
        if report.loads:
            all_rates = [progress.rates for progress in self._reports.values()]
            cards = set(all_rates[0]).intersection(*all_rates)
            self._planner.rates = {card: min(rates[card] for rates in all_rates) for card in cards}
        for number, load in list(self._loads.items()):
            if number in report.failed:
                self._stop(load, LoadMiss.FAILED)
            load.workers -= report.ended[number]
            remaining = [
                each.remaining[number] for each in self._reports.values() if number in each.remaining
            ]
            if not load.workers:
                del self._loads[number]
                if self._is_awaited(load):
                    self._planner.make_ready(load.job.request_id, load.span.stop)
            elif remaining and self._is_awaited(load):
                self._planner.record_progress(load.job.request_id, max(remaining))

    def _is_awaited(self, load: _Load) -> bool:
        return not load.is_stopped and not load.search.request.is_finished()

    def _stop(self, load: _Load, reason: LoadMiss) -> None:
        if self._is_awaited(load):
            self._planner.give_up(load.job.request_id)
            load.search.miss_reason = reason
            load.search.loaded = 0
            self._abandoned[load.job.request_id] = load.search.request
        if not load.is_stopped:
            self._cancelled.add(load.job.number)
        load.is_stopped = True

    # 4. The steps, and the end of a request

    def _step(self) -> _Step:
        """Return the current step. Its first call notes the prefill of the requests whose lookups are new."""
        if self._current_step is None:
            self._timer.poll()
            duration = max(time.monotonic() - self._step_ended_at, self._timer.seconds_in_flight)
            self._current_step = _Step(min(duration * _LOOKUP_WAIT_FRACTION, _MAX_LOOKUP_WAIT))
            for search in [self.searches[request_id] for request_id in self._looking_up]:
                if search.lookup is None or search.lookup.done():
                    self._looking_up.remove(search.request.request_id)
                    self._planner.make_ready(search.request.request_id, search.found.hit)
        return self._current_step

    def end_step(self, output: SchedulerOutput, requests: Mapping[str, Request]) -> None:
        """Note what a step computes, and give up the loads that the rule declines."""
        self._step()
        prefills = []
        for request_id, tokens in output.num_scheduled_tokens.items():
            if not self._planner.prefill(request_id):
                continue
            request = requests[request_id]
            span = range(request.num_computed_tokens, request.num_computed_tokens + tokens)
            if self._planner.state(request_id) is not State.COMPUTING:
                self._looking_up.discard(request_id)
                if self._abandoned.pop(request_id, None):
                    compat.correct_cached_tokens(request)
                if search := self.searches.get(request_id):
                    self._report_outcome(search, span.start)
            prefills.append((request, span))
            self._planner.record_step(request_id, range(span.stop, request.num_tokens))
        self._timer.on_scheduled(prefills)
        for load in self._loads.values():
            is_aborted = load.search.request.is_finished()
            if is_aborted or (not load.is_stopped and not self._judge(load.search)):
                self._stop(load, LoadMiss.DECLINED)
        self._current_step = None
        self._step_ended_at = time.monotonic()

    def _report_outcome(self, search: Search, start: int) -> None:
        """Report the hits that a request computes from `start` on, because no connector has loaded them."""
        # The last token is computed even after a complete hit.
        is_recomputed = start + 1 < search.found.prefix
        if search.verdict and search.verdict.loads:
            logger.debug("akv: request %s %s", search.request.request_id, search.verdict)
        elif search.verdict and start + 1 < search.found.hit:
            logger.info("akv: request %s %s", search.request.request_id, search.verdict)
            self._store.stats.record("declined_loads", 1)
        if is_recomputed:  # The gateway takes these chunks out of its hit ratio.
            chunk_tokens = self._geometry.chunk_tokens
            chunks = search.found.prefix // chunk_tokens - start // chunk_tokens
            slices = sum(len(self._geometry.slices[span.group]) for span in self._geometry.prefix(0, 1))
            self._store.client.count_misses(search.miss_reason, chunks * slices)

    def take_jobs(self) -> tuple[list[LoadJob], set[int]]:
        """Return the new loads, and the numbers of those that must stop."""
        jobs = (self._unsent, self._cancelled)
        self._unsent = []
        self._cancelled = set()
        return jobs

    def remove(self, request_id: str) -> None:
        """Forget a request that has ended. Any load of it is stopped with the next step."""
        self._planner.remove(request_id)
        self._abandoned.pop(request_id, None)
        self.searches.pop(request_id, None)
        self._looking_up.discard(request_id)
