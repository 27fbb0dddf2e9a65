"""Chooses the chunks to store, and holds their device blocks until the workers have copied them.

A store job takes references to its blocks in vLLM's block pool during the step that computes the blocks. The
job is sent to the workers with a later step, so it does not matter in which order a model runner writes
blocks and calls the connector within a step.

A store is overdue if its blocks were computed two steps ago and the workers have not reported their copies,
usually because no staging buffer is free. Once overdue stores have used up the engine's `WaitCredit`, all
stores are cancelled whenever the engine is short of blocks. A cancelled store still takes the free buffers,
and continues briefly if it is going to the memory tier.

The alternative to references is to copy a block just before vLLM reuses it, but that would depend on the
order of operations in each model runner.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from vllm.config import VllmConfig
from vllm.distributed.kv_events import KVCacheEvent
from vllm.v1.core.block_pool import BlockPool
from vllm.v1.core.kv_cache_utils import KVCacheBlock
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.request import RequestStatus

from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.writer import MAX_STORE_WAIT
from akv_client.vllm import compat
from akv_client.vllm.checkpointer import Checkpointer
from akv_client.vllm.chunks.geometry import Geometry, Kind, Span, round_down
from akv_client.vllm.chunks.lookup import Found
from akv_client.vllm.events import Announcer
from akv_client.vllm.messages import WorkerReport
from akv_client.vllm.request_keys import RequestKeys
from akv_client.vllm.staging.jobs import Extent, Job
from akv_client.vllm.wait_credit import WaitCredit

# The engine waits for overdue stores for `_MAX_CREDIT_SECONDS`, plus at most this fraction of the time. That
# is enough for the bursts of a card that keeps up. Beyond that, stores may be cancelled.
_WAIT_FRACTION = 1 / 100
_MAX_CREDIT_SECONDS = 0.15
# A step that lacks blocks wastes about this much time at most, which is a decode step of a large model. A
# longer step probably spends the rest of its time on prompts.
_DECODE_STEP_SECONDS = 0.05
# With less than this fraction of the device's blocks free, the running requests will soon need more.
_FEW_BLOCKS_FRACTION = 1 / 32


@dataclass
class _Source:
    """A running request whose chunks are stored. Positions are in tokens.

    Attributes:
        limit: No chunk beyond this position is stored.
        prefix: The end of the full-attention chunks that are on the cards or have a store job.
        checkpoint: The position of the latest checkpoint that is on the cards or has a store job.
        computed: The position that the request reaches when all of its scheduled steps have run.
        examined: The position up to which `_examine` has looked for chunks to store.
        remote: The part of `prefix` that the lookup found only on other servers, until it has a store job.
    """

    keys: RequestKeys
    tenant: str | None
    tables: compat.BlockTables
    limit: int
    prefix: int
    checkpoint: int
    computed: int
    examined: int
    remote: range


@dataclass
class _Store:
    """A store job that at least one worker has not finished.

    Attributes:
        blocks: The device blocks that the job references. Empty once all workers have copied them.
        copying: The number of workers that may still read `blocks`.
        running: The number of workers that have not finished the job.
        steps: The number of steps that have been scheduled since the job was created.
        computed_at: The time at which the blocks were known to be computed. Infinity until then.
    """

    job: Job
    keys: RequestKeys
    blocks: list[KVCacheBlock]
    copying: int
    running: int
    steps: int = 0
    computed_at: float = math.inf
    is_cancelled: bool = False
    has_failed: bool = False

    @property
    def is_checkpoint(self) -> bool:
        return self.job.geometry.groups[self.job.extents[0].span.group].is_trailing

    @property
    def occupies_blocks(self) -> bool:
        """True if this store keeps blocks allocated that its request no longer needs.

        A checkpoint always counts, because a running request soon frees its past windows and states.
        """
        is_left_alone = self.is_checkpoint or self.keys.request.status is not RequestStatus.RUNNING
        return bool(self.blocks) and is_left_alone


class Stores:
    """Creates and tracks an engine's store jobs. Use only on the scheduler's thread. No method blocks.

    Args:
        store: The scheduler's connection to the gateway.
        config: The engine's configuration.
        kv_config: The KV cache groups and the device's number of blocks.
        geometry: The division of prompts into chunks.
        pool: vLLM's pool of device blocks.
        checkpointer: Chooses the positions at which windows and recurrent states are stored.
        numbers: The generator of job numbers, shared with `Restores`.
    """

    def __init__(
        self,
        store: BlockStore,
        config: VllmConfig,
        kv_config: KVCacheConfig,
        geometry: Geometry,
        pool: BlockPool,
        checkpointer: Checkpointer,
        numbers: Iterator[int],
    ) -> None:
        self._store = store
        self._config = config
        self._kv_config = kv_config
        self._geometry = geometry
        self._pool = pool
        self._checkpointer = checkpointer
        self._numbers = numbers
        self._sources: dict[str, _Source] = {}
        self._stores: dict[int, _Store] = {}
        self._unsent: list[_Store] = []
        # The tenants and hashes of the full-attention chunks in `_stores`.
        self._in_flight: set[tuple[str | None, bytes]] = set()
        self._blocks_are_requested = False
        self._credit = WaitCredit(_MAX_CREDIT_SECONDS, _WAIT_FRACTION)
        self._step_started_at = time.monotonic()
        self._step_waste = 0.0  # The fraction of the current step that overdue stores waste.
        self._announcer = Announcer(config, kv_config, geometry, pool.hash_block_size)

    @property
    def is_busy(self) -> bool:
        """True while any store is unfinished. vLLM must keep stepping, to deliver jobs and their results."""
        return bool(self._stores)

    def unfinished(self) -> Iterator[RequestKeys]:
        """Return the `RequestKeys` of each unfinished store."""
        return (store.keys for store in self._stores.values())

    # Choosing chunks

    def add(
        self, keys: RequestKeys, tables: compat.BlockTables, limit: int, found: Found, tenant: str | None
    ) -> None:
        """Start storing a request's chunks. Call in the first step that computes the request.

        Args:
            keys: The request and its chunk hashes.
            tables: The request's block tables, which vLLM keeps up to date.
            limit: The token position beyond which nothing is stored.
            found: The chunks and the latest checkpoint that are already on the cards.
            tenant: The request's tenant, if it has one.
        """
        start = keys.request.num_computed_tokens
        cached = round_down(start, self._geometry.chunk_tokens)
        local_prefix = min(found.own_prefix, found.prefix) if found.own_card else found.prefix
        checkpoint = found.own_hit if found.own_card else found.hit
        # Chunks that the request computes are stored even if another server has them.
        prefix = max(local_prefix, min(found.prefix, cached))
        if self._store.client.has_memory_tier:  # They also enter the memory tier even if a card has them.
            prefix = min(prefix, found.memory_prefix(cached))
            if start < found.hit and found.memory_limit < found.hit:
                checkpoint = 0
        self._sources[keys.request.request_id] = _Source(
            keys, tenant, tables, limit, prefix, checkpoint, start, cached - 1, range(local_prefix, prefix)
        )
        # Also announce the prefix that is already stored, possibly by another engine. A router stops matching
        # a prompt at the first block that this engine has not announced.
        self._announcer.announce(keys.request, self._geometry.prefix(0, prefix))

    def remove(self, request_id: str, *, has_blocks: bool) -> None:
        """Stop creating store jobs for a finished or preempted request.

        If the request still `has_blocks`, its last chunks and its last checkpoint are stored first.
        """
        source = self._sources.pop(request_id, None)
        if source and has_blocks:
            # Exclude rejected draft tokens, which vLLM has subtracted from `num_computed_tokens` by now.
            source.computed = min(source.computed, source.keys.request.num_computed_tokens)
            self._examine(source)
            self._store_reply_end(source)
            self._store_remote_chunks(source)

    def end_step(self, output: SchedulerOutput) -> None:
        """Create the jobs for the chunks that a step completes."""
        chunk_tokens = self._geometry.chunk_tokens
        for request_id, tokens in output.num_scheduled_tokens.items():
            if source := self._sources.get(request_id):
                source.computed = source.keys.request.num_computed_tokens + tokens
                # Most decode steps complete no chunk. This check saves several calls per request.
                if source.computed - source.computed % chunk_tokens > source.examined:
                    self._examine(source)
                if source.remote and source.computed > source.keys.request.num_prompt_tokens:
                    self._store_remote_chunks(source)
        if self._checkpointer.has_states:
            states: dict[tuple[str, int], dict[int, KVCacheBlock]] = defaultdict(dict)
            for request_id, group, block, position in compat.new_states(output):
                states[request_id, position][group] = self._pool.blocks[block]
            for (request_id, position), blocks in states.items():
                source = self._sources.get(request_id)
                self._checkpointer.record_state(request_id, position)
                if source and position % chunk_tokens == 0 and position <= source.limit:
                    self._store_checkpoint(source, position, blocks)

    def _examine(self, source: _Source) -> None:
        # A block can be stored only when all tokens that its KV depends on are final. That excludes draft
        # tokens, and positions whose lookahead tokens have not been generated yet.
        final = source.keys.request.num_tokens - compat.lookahead_tokens(self._config)
        end = round_down(min(source.computed, final, source.limit), self._geometry.chunk_tokens)
        if end <= max(source.examined, 0):
            return
        source.prefix = self._store_chunks(source, source.prefix, end)
        for position in self._checkpointer.windows(source.keys.request.request_id, source.examined, end):
            self._store_checkpoint(source, position, {})
        source.examined = end

    def _can_store(self, source: _Source) -> bool:
        return source.keys.is_valid and self._store.available

    def _store_chunks(self, source: _Source, start: int, end: int, *, is_copy: bool = False) -> int:
        """Store full-attention chunks, and return the position up to which they have a store job."""
        if not self._can_store(source):
            return start
        hashes = source.keys.hashes()
        chunk_tokens = self._geometry.chunk_tokens
        while start < end and (source.tenant, hashes[start // chunk_tokens]) in self._in_flight:
            start += chunk_tokens
        spans = self._geometry.prefix(start, end)
        blocks = {span: self._blocks_of(source, span) for span in spans}
        if not self._create_job(source, blocks):
            return start
        self._unsent[-1].job.is_copy = is_copy
        new_hashes = hashes[start // chunk_tokens : end // chunk_tokens]
        self._in_flight.update((source.tenant, each) for each in new_hashes)
        return end

    def _store_remote_chunks(self, source: _Source) -> None:
        """Copy a hit from other servers to this server's card. Values that the card has are not written.

        Call this method after the prefill, so that the copy delays neither the restore nor the new chunks,
        which no server has.
        """
        end = round_down(min(source.remote.stop, source.examined, source.limit), self._geometry.chunk_tokens)
        if source.remote.start < end:
            self._store_chunks(source, source.remote.start, end, is_copy=True)
        source.remote = range(0)

    def _store_checkpoint(self, source: _Source, position: int, states: Mapping[int, KVCacheBlock]) -> None:
        """Store the windows that end at `position`, and the recurrent `states` there, given by group."""
        if position == source.checkpoint or not position or not self._can_store(source):
            return
        blocks: dict[Span, Sequence[KVCacheBlock]] = {}
        previous = source.checkpoint if source.checkpoint < position else 0
        stored = {span.group: span for span in self._geometry.checkpoint(0, previous)}
        for span in self._geometry.checkpoint(0, position):
            if self._geometry.groups[span.group].kind is Kind.STATE:
                blocks[span] = [states[span.group]] if span.group in states else []
                continue
            for part in self._without_stored(span, stored.get(span.group)):
                blocks[part] = self._blocks_of(source, part)
        if self._create_job(source, blocks):
            source.checkpoint = position

    def _store_reply_end(self, source: _Source) -> None:
        position = self._checkpointer.reply_end(source.keys.request)
        if position is None or position > source.examined:
            return
        states = {
            number: source.tables[number][position // group.block_tokens - 1]
            for number, group in self._geometry.groups.items()
            if group.kind is Kind.STATE
        }
        self._store_checkpoint(source, position, states)

    def _without_stored(self, window: Span, stored: Span | None) -> list[Span]:
        """Return the parts of `window` whose chunks are not in `stored`, the previous checkpoint's span."""
        if stored is None or stored.end <= window.start:
            return [window]
        first = self._geometry.chunks(window)[0]
        new = window._replace(start=stored.end)
        return [new] if first in self._geometry.chunks(stored) else [first, new]

    def _blocks_of(self, source: _Source, span: Span) -> Sequence[KVCacheBlock]:
        return source.tables[span.group][self._geometry.blocks(span)]

    def _create_job(self, source: _Source, spans: Mapping[Span, Sequence[KVCacheBlock]]) -> bool:
        """Create a store job for `spans`, and take references to their blocks.

        Returns:
            False if no job was created, because there are no blocks or vLLM has already freed some of them.
        """
        blocks = [block for span_blocks in spans.values() for block in span_blocks]
        is_complete = len(blocks) == sum(map(self._geometry.block_count, spans))
        if not blocks or not is_complete or any(block.is_null for block in blocks):
            return False
        self._pool.touch(blocks)
        extents = [Extent(span, [block.block_id for block in spans[span]]) for span in spans]
        hashes = source.keys.hashes()[: max(span.end for span in spans) // self._geometry.chunk_tokens]
        job = Job(next(self._numbers), source.keys.request.request_id, self._geometry, hashes, extents)
        job.tenant = source.tenant
        workers = self._config.parallel_config.world_size
        self._stores[job.number] = _Store(job, source.keys, blocks, workers, workers)
        self._unsent.append(self._stores[job.number])
        return True

    # Sending and completing jobs

    def take_jobs(self) -> list[Job]:
        """Return the jobs that have not been sent."""
        jobs = [store.job for store in self._unsent]
        self._unsent = []
        return jobs

    def discard_invalid(self) -> None:
        """Drop the unsent jobs whose keys may no longer describe their KV, as after a weight update."""
        self._discard([store for store in self._unsent if not store.keys.is_valid])

    def _discard(self, unsent: Sequence[_Store]) -> None:
        for store in unsent:
            self._unsent.remove(store)
            self._release(store)
            self._forget(store)

    def receive(self, report: WorkerReport) -> None:
        """Release the blocks that all workers have copied, and announce the chunks that are stored."""
        for number in report.copied.keys() & self._stores.keys():
            store = self._stores[number]
            store.copying -= report.copied[number]
            if not store.copying:
                self._release(store)
        for number in sorted(report.ended.keys() & self._stores.keys()):
            store = self._stores[number]
            store.running -= report.ended[number]
            store.has_failed |= number in report.failed
            if not store.running:
                self._forget(store)
                if not store.has_failed:
                    self._announcer.announce(store.keys.request, (span for span, _ in store.job.extents))

    def _release(self, store: _Store) -> None:
        self._pool.free_blocks(reversed(store.blocks))  # Reversed, so that vLLM evicts a prompt's end first.
        store.blocks = []

    def _forget(self, store: _Store) -> None:
        del self._stores[store.job.number]
        if not store.is_checkpoint:
            first = store.job.extents[0].span.start // self._geometry.chunk_tokens
            self._in_flight.difference_update((store.job.tenant, each) for each in store.job.hashes[first:])

    def take_events(self) -> list[KVCacheEvent]:
        """Return the KV events since the previous call."""
        return self._announcer.take_events()

    # Releasing blocks that the engine needs

    def request_blocks(self) -> bool:
        """Record that vLLM cannot allocate blocks for a running request.

        Returns:
            True if a store will release blocks soon, so that vLLM can wait instead of preempting a request.
        """
        self._blocks_are_requested = any(store.occupies_blocks for store in self._stores.values())
        return self._blocks_are_requested

    def take_cancelled(self, *, has_waiting: bool, is_idle: bool) -> set[int]:
        """Cancel the stores that must release their device blocks, and return the cancelled job numbers.

        Call once per step, after `take_jobs`.

        Args:
            has_waiting: vLLM found no blocks for a waiting request in this step.
            is_idle: The step computes nothing.
        """
        now = time.monotonic()
        self._count_step(now)
        unsent = {store.job.number for store in self._unsent}
        sent = (store for number, store in self._stores.items() if number not in unsent)
        holding = [store for store in sent if store.blocks]
        # The report of a copy often takes one step even with a fast card, so that step costs no credit.
        overdue = [store for store in holding if store.computed_at < self._step_started_at]
        self._charge_previous_step(now)
        self._step_waste = self._wasted_fraction(overdue, has_waiting=has_waiting, is_idle=is_idle)
        is_short_of_blocks = self._blocks_are_requested or has_waiting or self._is_device_full()
        # This includes new stores and those of running requests, because a cancellation takes several steps.
        # Otherwise the engine would wait for those steps at each checkpoint, and whenever a request finishes.
        cancels_all = is_short_of_blocks and self._credit.is_used_up
        late = [store for store in holding if cancels_all or now - store.computed_at > MAX_STORE_WAIT]
        self._blocks_are_requested = False
        cancelled = {store.job.number for store in late if not store.is_cancelled}
        for store in late:
            store.is_cancelled = True
        return cancelled

    def _count_step(self, now: float) -> None:
        for store in self._stores.values():
            # vLLM has at most this many steps in flight, so the step that computed the blocks is complete.
            if store.steps == self._config.max_concurrent_batches:
                store.computed_at = now
            store.steps += 1

    def _charge_previous_step(self, now: float) -> None:
        duration = now - self._step_started_at
        self._step_started_at = now
        self._credit.earn(duration)
        self._credit.charge(min(duration, _DECODE_STEP_SECONDS) * self._step_waste)

    def _wasted_fraction(self, overdue: list[_Store], *, has_waiting: bool, is_idle: bool) -> float:
        """Estimate the fraction of this step that the engine loses because of the `overdue` stores."""
        if overdue and self._may_preempt():
            return 1.0
        occupied = sum(len(store.blocks) for store in overdue if store.occupies_blocks)
        # While a running request waits for blocks, vLLM schedules no request behind it.
        is_stalled = self._blocks_are_requested or (has_waiting and is_idle)
        if occupied and is_stalled:
            return 1.0
        return occupied / self._kv_config.num_blocks if has_waiting else 0.0

    def _may_preempt(self) -> bool:
        """Return True if vLLM may soon preempt a request without calling `has_pending_block_frees`.

        A preemption cannot free blocks that a store references, so vLLM would preempt further requests.
        """
        return not compat.WAITS_FOR_BLOCK_FREES and self._is_device_full()

    def _is_device_full(self) -> bool:
        return bool(self._pool.get_num_free_blocks() < self._kv_config.num_blocks * _FEW_BLOCKS_FRACTION)

    def reset_device(self, reset: Callable[[], bool]) -> bool:
        """Call `reset`, which is vLLM's reset of the prefix cache, and return True if it succeeded.

        The reset fails while any block is referenced, so the stores drop their references during the call.
        The stores that the workers have continue afterwards, because a reset removes only the blocks' hashes.
        If vLLM then discards the KV itself, as for sleep, the workers cancel those stores. The unsent stores
        would read the discarded KV later, and so are dropped.
        """
        for store in self._stores.values():
            self._pool.free_blocks(store.blocks)
        try:
            is_empty = reset()
        finally:
            for store in self._stores.values():
                self._pool.touch(store.blocks)
        if is_empty:
            self._announcer.reset()
            self._discard(list(self._unsent))
        return is_empty
