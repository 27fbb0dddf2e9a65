"""Chooses the chunks to store, and holds their device blocks until the workers have copied them.

A store takes a reference to its blocks in vLLM's pool, in the step that computes them, and goes to the
workers with a later step. So nothing depends on the order in which a model runner writes blocks and calls the
connector. Stores that wait for a slow card give their blocks back when the engine needs them.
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
from akv_client.vllm.events import Announcer
from akv_client.vllm.messages import WorkerReport
from akv_client.vllm.request_keys import RequestKeys
from akv_client.vllm.staging.jobs import Extent, Job

# The longest that the engine waits for the blocks of a store. A card that keeps up needs less.
_MAX_BLOCKING_SECONDS = 0.5
# A waiting request is not worth a store as long as the stores hold less than this part of the device.
_HARMLESS_FRACTION = 1 / 32


@dataclass
class _Source:
    """A running request whose chunks are stored. Positions are in tokens.

    Attributes:
        limit: It stores nothing beyond this position.
        prefix: The end of the full-attention chunks that are on the cards or have a job.
        checkpoint: The same for its latest checkpoint.
        computed: The end of the steps that have been scheduled for it.
        examined: The position up to which its chunks have been considered.
    """

    keys: RequestKeys
    tables: compat.BlockTables
    limit: int
    prefix: int
    checkpoint: int
    computed: int
    examined: int


@dataclass
class _Store:
    """A job that some workers have not ended.

    Attributes:
        blocks: The blocks to which it holds a reference, until all workers have copied them.
        copying: The number of workers that may still read those.
        running: The number of workers that have not ended it.
        steps: The number of steps that have been scheduled since its own.
        computed_at: The time by which its own step had ended, or infinity.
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
        """True if its blocks would be free without it. A request soon leaves a checkpoint behind."""
        is_left_alone = self.is_checkpoint or self.keys.request.status is not RequestStatus.RUNNING
        return bool(self.blocks) and is_left_alone


class Stores:
    """For the scheduler's thread. No method waits.

    Args:
        store: The scheduler's connection to the gateway.
        config: The engine's configuration.
        kv_config: The KV cache groups and the device's number of blocks.
        geometry: The division of prompts into chunks.
        pool: The device's blocks.
        checkpointer: The source of the checkpoints.
        numbers: The source of job numbers.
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
        self._in_flight: set[bytes] = set()  # The hashes of the full-attention chunks in `_stores`.
        self._blocks_are_requested = False
        self._announcer = Announcer(config, kv_config, geometry, pool.hash_block_size)

    @property
    def is_busy(self) -> bool:
        """True while the workers must be stepped, so that they get or report a store."""
        return bool(self._stores)

    def unfinished(self) -> Iterator[RequestKeys]:
        """Return the requests of the unfinished stores."""
        return (store.keys for store in self._stores.values())

    # Choosing chunks

    def add(self, keys: RequestKeys, tables: compat.BlockTables, limit: int, prefix: int, hit: int) -> None:
        """Begin to store a request in its first step. The last two arguments are what the cards have."""
        start = keys.request.num_computed_tokens
        examined = round_down(start, self._geometry.chunk_tokens) - 1
        self._sources[keys.request.request_id] = _Source(keys, tables, limit, prefix, hit, start, examined)
        # Another engine may have stored the prefix, and a router follows a prompt only up to its first gap.
        self._announcer.announce(keys.request, self._geometry.prefix(0, prefix))

    def remove(self, request_id: str, *, has_blocks: bool) -> None:
        """Store no more of a request, except for what its last tokens have completed if it `has_blocks`."""
        source = self._sources.pop(request_id, None)
        if source and has_blocks:
            # vLLM takes the draft tokens that it has rejected out of its count.
            source.computed = min(source.computed, source.keys.request.num_computed_tokens)
            self._examine(source)

    def end_step(self, output: SchedulerOutput) -> None:
        """Create the jobs for the chunks that a step completes."""
        for request_id, tokens in output.num_scheduled_tokens.items():
            if source := self._sources.get(request_id):
                source.computed = source.keys.request.num_computed_tokens + tokens
                self._examine(source)
        if self._checkpointer.has_states:
            states: dict[tuple[str, int], dict[int, KVCacheBlock]] = defaultdict(dict)
            for request_id, group, block, position in compat.new_states(output):
                states[request_id, position][group] = self._pool.blocks[block]
            for (request_id, position), blocks in states.items():
                source = self._sources.get(request_id)
                self._checkpointer.record_state(request_id, position)
                if source and position % self._geometry.chunk_tokens == 0 and position <= source.limit:
                    self._store_checkpoint(source, position, blocks)

    def _examine(self, source: _Source) -> None:
        # A block is final once the tokens that its KV depends on are known, and none of them is a draft.
        final = source.keys.request.num_tokens - compat.lookahead_tokens(self._config)
        end = round_down(min(source.computed, final, source.limit), self._geometry.chunk_tokens)
        if end <= max(source.examined, 0):
            return
        self._store_prefix(source, end)
        for position in self._checkpointer.windows(source.keys.request.request_id, source.examined, end):
            self._store_checkpoint(source, position, {})
        source.examined = end

    def _can_store(self, source: _Source) -> bool:
        return source.keys.is_valid and self._store.available

    def _store_prefix(self, source: _Source, end: int) -> None:
        if not self._can_store(source):
            return
        hashes = source.keys.hashes()
        chunk_tokens = self._geometry.chunk_tokens
        while source.prefix < end and hashes[source.prefix // chunk_tokens] in self._in_flight:
            source.prefix += chunk_tokens
        spans = self._geometry.prefix(source.prefix, end)
        if self._create_job(source, {span: self._blocks_of(source, span) for span in spans}):
            self._in_flight.update(hashes[source.prefix // chunk_tokens : end // chunk_tokens])
            source.prefix = end

    def _store_checkpoint(self, source: _Source, position: int, states: Mapping[int, KVCacheBlock]) -> None:
        """Store the windows at a position, together with the recurrent states that vLLM has handed over."""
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

    def _without_stored(self, window: Span, stored: Span | None) -> list[Span]:
        """Leave out the whole chunks that a window shares with that of the previous checkpoint."""
        if stored is None or stored.end <= window.start:
            return [window]
        first = self._geometry.chunks(window)[0]
        new = window._replace(start=stored.end)
        return [new] if first in self._geometry.chunks(stored) else [first, new]

    def _blocks_of(self, source: _Source, span: Span) -> Sequence[KVCacheBlock]:
        return source.tables[span.group][self._geometry.blocks(span)]

    def _create_job(self, source: _Source, spans: Mapping[Span, Sequence[KVCacheBlock]]) -> bool:
        """Take references to the blocks of some spans. Returns False if vLLM no longer has all of them."""
        blocks = [block for span_blocks in spans.values() for block in span_blocks]
        is_complete = len(blocks) == sum(map(self._geometry.block_count, spans))
        if not blocks or not is_complete or any(block.is_null for block in blocks):
            return False
        self._pool.touch(blocks)
        extents = [Extent(span, [block.block_id for block in spans[span]]) for span in spans]
        hashes = source.keys.hashes()[: max(span.end for span in spans) // self._geometry.chunk_tokens]
        job = Job(next(self._numbers), source.keys.request.request_id, self._geometry, hashes, extents)
        workers = self._config.parallel_config.world_size
        self._stores[job.number] = _Store(job, source.keys, blocks, workers, workers)
        self._unsent.append(self._stores[job.number])
        return True

    # Sending and ending jobs

    def take_jobs(self) -> list[Job]:
        """Return the jobs that have not been sent."""
        jobs = [store.job for store in self._unsent]
        self._unsent = []
        return jobs

    def discard_invalid(self) -> None:
        """Drop the unsent jobs whose blocks may come from other weights than their keys describe."""
        for store in [store for store in self._unsent if not store.keys.is_valid]:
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
        self._pool.free_blocks(reversed(store.blocks))  # The end of a prompt is evicted first.
        store.blocks = []

    def _forget(self, store: _Store) -> None:
        del self._stores[store.job.number]
        if not store.is_checkpoint:
            first = store.job.extents[0].span.start // self._geometry.chunk_tokens
            self._in_flight.difference_update(store.job.hashes[first:])

    def take_events(self) -> list[KVCacheEvent]:
        """Return the KV events since the previous call."""
        return self._announcer.take_events()

    # Giving blocks back

    def request_blocks(self) -> bool:
        """Note that a running request lacks blocks, and return True if a store is going to free some."""
        self._blocks_are_requested = any(store.occupies_blocks for store in self._stores.values())
        return self._blocks_are_requested

    def take_cancelled(self, *, has_waiting: bool, is_idle: bool) -> set[int]:
        """Choose the stores that must leave the device now. Call it once per step, after `take_jobs`.

        Args:
            has_waiting: vLLM found no blocks for a waiting request in this step.
            is_idle: The step computes nothing.
        """
        harmless = self._kv_config.num_blocks * _HARMLESS_FRACTION
        occupied = sum(len(store.blocks) for store in self._stores.values() if store.occupies_blocks)
        is_needed = self._blocks_are_requested or (has_waiting and (is_idle or occupied > harmless))
        self._blocks_are_requested = False
        # A release that preempts without asking must find the blocks of its running requests free too.
        may_preempt = not compat.WAITS_FOR_BLOCK_FREES and self._pool.get_num_free_blocks() < harmless
        unsent = {store.job.number for store in self._unsent}
        now = time.monotonic()
        cancelled = set()
        for number, store in self._stores.items():
            if store.steps == self._config.max_concurrent_batches:  # vLLM has no more steps in flight.
                store.computed_at = now
            store.steps += 1
            is_in_the_way = may_preempt or (is_needed and store.occupies_blocks)
            is_late = now - store.computed_at > (_MAX_BLOCKING_SECONDS if is_in_the_way else MAX_STORE_WAIT)
            if is_late and store.blocks and not store.is_cancelled and number not in unsent:
                store.is_cancelled = True
                cancelled.add(number)
        return cancelled

    def reset_device(self, reset: Callable[[], bool]) -> bool:
        """Run vLLM's reset of the prefix cache, which fails while any block has a reference.

        A reset only removes hashes, so the stores take their blocks again afterwards, and go on.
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
        return is_empty
