"""Connects this package to vLLM's steps, and reports deferrals and the outcomes of hits."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Iterator
from functools import partial

from vllm.config import VllmConfig
from vllm.logger import init_logger
from vllm.v1.core.block_pool import BlockPool
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig

from akv_client.transfer.block_store import BlockStore
from akv_client.usage.meter import Meter
from akv_client.vllm import compat
from akv_client.vllm.chunks.geometry import Geometry
from akv_client.vllm.chunks.sharing import Readers
from akv_client.vllm.request_keys import RequestKeys
from akv_client.vllm.restore.admission import DeviceAdmission
from akv_client.vllm.restore.device_hit import estimate_device_hit
from akv_client.vllm.restore.loads import Loads
from akv_client.vllm.restore.lookups import Lookups
from akv_client.vllm.restore.occupancy import Occupancy
from akv_client.vllm.restore.offers import Offers
from akv_client.vllm.restore.planner import RestorePlanner
from akv_client.vllm.restore.prefill import PrefillTimer
from akv_client.vllm.restore.prompts import PromptCounter
from akv_client.vllm.restore.record import Deferral, Record, Search, State
from akv_client.vllm.restore.reservation import Reservation

logger = init_logger("vllm.akv")


def _create_occupancy(
    config: VllmConfig, kv_config: KVCacheConfig, geometry: Geometry, pool: BlockPool
) -> Occupancy:
    usable_blocks = kv_config.num_blocks - 1  # vLLM reserves one block as the null block.
    device = DeviceAdmission(geometry, usable_blocks, compat.block_limits(config, kv_config))
    settings = config.scheduler_config
    [active_limit] = compat.settings(settings, "max_num_active_seqs")
    batch_size = active_limit or settings.max_num_seqs
    reserves_prompts = settings.scheduler_reserve_full_isl
    return Occupancy(device, pool.get_num_free_blocks, batch_size, reserves_prompts=reserves_prompts)


class Restores:
    """Manages the requests' lookups and loads across vLLM's steps. See docs/internals/architecture.md.

    Use only on the scheduler's thread.

    Args:
        store: The scheduler's connection to the gateway.
        config: The engine's configuration.
        kv_config: The KV cache groups and the device's number of blocks.
        geometry: The division of prompts into chunks.
        pool: vLLM's pool of device blocks.
        readers: The division of loads among the workers.
        numbers: The generator of job numbers, shared with `Stores`.

    Attributes:
        records: The record of each unfinished request, by its id.
        meter: Reports to the gateway what the cache does for the engine.
        reservation: Taken by `close_queue`. The owner releases it as soon as vLLM has scheduled the step.
    """

    def __init__(
        self,
        store: BlockStore,
        config: VllmConfig,
        kv_config: KVCacheConfig,
        geometry: Geometry,
        pool: BlockPool,
        readers: Readers,
        numbers: Iterator[int],
    ) -> None:
        self._store = store
        self._geometry = geometry
        self._planner = RestorePlanner()
        self._timer = PrefillTimer(self._planner.cost)
        self.meter = Meter(store.client, self._planner.cost, logger)
        self._prompts = PromptCounter(store.client, self.meter)
        self._occupancy = _create_occupancy(config, kv_config, geometry, pool)
        step_tokens = config.scheduler_config.max_num_batched_tokens
        self._lookups = Lookups(store, self._planner, self._occupancy.device, step_tokens)
        self.records = self._planner.records
        self.loads = Loads(self._planner, geometry, readers, numbers)
        estimate = partial(estimate_device_hit, pool, geometry)
        self.offers = Offers(self._planner, self._lookups, self.loads, self._occupancy, step_tokens, estimate)
        self.reservation = Reservation(pool)
        self._deferrals: Counter[Deferral] = Counter()  # The requests that the latest step has deferred.
        self._is_in_step = False
        self._step_ended_at = -math.inf

    # Requests

    def restart(self, record: Record) -> None:
        """Register a new or preempted request, and discard any earlier lookup for it."""
        self._planner.restart(record)
        self._lookups.remove(record)
        self._occupancy.remove(record)

    def search(self, record: Record, keys: RequestKeys | None) -> None:
        """Queue a lookup for a request, unless its current search has the same keys."""
        if not record.search.is_identified or record.search.keys is not keys:
            record.search = Search(is_identified=True, keys=keys)
            self._lookups.add(record)

    def record_offer(self, record: Record, deferral: Deferral | None) -> None:
        """Record why this step defers a request, or that the step does not."""
        if deferral:
            self._deferrals[deferral] += 1
            if deferral is not record.deferral:
                logger.debug("akv: request %s is deferred: %s", record.request.request_id, deferral.value)
        self.offers.record_offer(record, deferral)

    def close_queue(self) -> None:
        """Defer all requests that vLLM has not offered in this step. The latest offer will not fit."""
        self.reservation.take()
        self._deferrals.update(self.offers.defer_rest())

    def record_wait(self, record: Record) -> None:
        """Record that a request waits for a load, which may belong to another connector."""
        if record.state is not State.LOADING:
            self._planner.make_ready(record, record.request.num_computed_tokens)

    def remove(self, record: Record) -> None:
        """Remove a finished request. If its load is still running, the next `end_step` cancels the load."""
        self._timer.poll()  # A script may run no further step.
        self._prompts.finish(record.request)
        self._planner.remove(record)
        self._lookups.remove(record)
        self._occupancy.remove(record)

    # Steps

    def begin_step(self) -> None:
        """Begin a step unless it has begun. vLLM does not announce a step, so call before each offer."""
        if self._is_in_step:
            return
        self._is_in_step = True
        self._timer.poll()
        since_last_step = time.monotonic() - self._step_ended_at
        for deferral, requests in self._deferrals.items():
            self._store.stats.record(deferral.statistic, requests * since_last_step)
        self._deferrals.clear()
        self._lookups.begin_step(max(since_last_step, self._timer.seconds_in_flight))

    def end_step(self, output: SchedulerOutput) -> None:
        """Record the scheduled prefill, and cancel loads that are too slow or whose request was aborted."""
        self.begin_step()
        self.offers.end_step()
        prefills = []
        for request_id, tokens in output.num_scheduled_tokens.items():
            record = self.records[request_id]
            if record.prefill:
                prefills.append((record.request, self._record_prefill(record, tokens)))
        self._timer.on_scheduled(prefills)
        self._prompts.end_step()
        self.loads.review()
        if loading := self.loads.count_awaited():
            self._deferrals[Deferral.LOAD] = loading
        self._is_in_step = False
        self._step_ended_at = time.monotonic()

    def _record_prefill(self, record: Record, tokens: int) -> range:
        """Record that this step computes `tokens` tokens of a prefill, and return their positions."""
        request = record.request
        span = range(request.num_computed_tokens, request.num_computed_tokens + tokens)
        if record.state is not State.COMPUTING:
            if record.is_abandoned:
                record.is_abandoned = False
                compat.correct_cached_tokens(request)
            self._prompts.start(record, span.start)
            if record.search.is_identified:
                self._report_outcome(record, span.start)
        self._planner.record_step(record, range(span.stop, request.num_tokens))
        return span

    def _report_outcome(self, record: Record, start: int) -> None:
        """Log the load-or-recompute decision, and count the recomputed chunks.

        `start` is the first position that the request computes, after the loads of all connectors.
        """
        search = record.search
        # The last token is computed even after a complete hit.
        is_recomputed = start + 1 < search.found.prefix
        if search.verdict and search.verdict.loads:
            logger.debug("akv: request %s %s", record.request.request_id, search.verdict)
        elif search.verdict and start + 1 < search.found.hit:
            logger.info("akv: request %s %s", record.request.request_id, search.verdict)
            self._store.stats.record("declined_loads", 1)
        if is_recomputed:  # The gateway counted these chunks as hits, and must correct its hit ratio.
            chunk_tokens = self._geometry.chunk_tokens
            chunks = search.found.prefix // chunk_tokens - start // chunk_tokens
            slices = sum(len(self._geometry.slices[span.group]) for span in self._geometry.prefix(0, 1))
            client = self._store.for_tenant(record.tenant).client
            client.count_misses(search.miss_reason, chunks * slices)
