"""Loads: each batch is read from its card into a buffer, and then copied to the device.

Each card's `CardQueue` chooses the load whose batch is read next. This module only rations the buffers.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from akv_client.transfer.card_queue import Transfer
from akv_client.transfer.runner import Piece
from akv_client.transfer.tasks import completion
from akv_client.values import MEMORY_CARD
from akv_client.vllm.staging.host_buffers import Buffers, Fence
from akv_client.vllm.staging.jobs import SKIPPED, Batch, LoadJob

# The largest fraction of the buffers that one card may use. Reads from a hung card keep their buffers
# occupied, so some buffers must remain for the other cards.
_MAX_CARD_SHARE = 3 / 4


class Part(NamedTuple):
    """The part of a load on one card: this worker's batches, and the total bytes of all ranks' batches."""

    batches: list[Batch]
    size: int


@dataclass(eq=False)
class Load:
    """The state of a load job in this worker. Any thread may read `remaining` and wait for `result`.

    Attributes:
        fence: Completes when earlier computations can no longer write to the job's device blocks.
        readers: The rank that reads each batch of this worker's slices.
        parts: The part that each transfer reads. A hit has one transfer for each of its cards, and each
            starts once the batches of the previous one are on the device.
        result: Completes when the copier no longer accesses the device, with True if all `batches` arrived.
        invalid_blocks: The ids of the device blocks that a failed or cancelled load did not fill.
        queued: The batches of the running transfer that have no buffer yet.
        tasks: The tasks of that transfer's other batches.
        arrived: The number of bytes received for each batch whose read has finished.
        copied: The batches that have been copied to the device.
    """

    job: LoadJob
    fence: Fence
    readers: dict[Batch, int]
    parts: dict[Transfer, Part]
    result: Future[bool] = field(default_factory=Future)
    invalid_blocks: list[int] = field(default_factory=list)
    queued: deque[Batch] = field(default_factory=deque)
    tasks: list[Future[None]] = field(default_factory=list)
    arrived: dict[Batch, int] = field(default_factory=dict)
    copied: set[Batch] = field(default_factory=set)
    is_cancelled: bool = False

    @property
    def remaining(self) -> int:
        """The job's bytes that have not been read, if all ranks that divide it are as far as this worker."""
        remaining = 0
        for transfer, part in self.parts.items():
            if remaining:  # An earlier part is incomplete.
                remaining += part.size
            elif transfer.size:
                remaining = part.size * transfer.remaining // transfer.size
        return remaining

    @property
    def batches(self) -> list[Batch]:
        """The batches that this worker reads."""
        return [batch for part in self.parts.values() for batch in part.batches]


class LoadPipeline:
    """Runs a worker's loads, and is their `Stager`. Each card has an equal share of the staging buffers.

    `start` and `cancel` are thread-safe and never block. All other methods run on the `BlockStore` thread.
    """

    def __init__(self, buffers: Buffers) -> None:
        self._buffers = buffers
        self._store = buffers.store
        self._loads: dict[Transfer, Load] = {}  # By the running transfer, oldest first.
        self._held: Counter[int] = Counter()  # The buffers that are being read or copied, by card.

    def start(self, job: LoadJob, fence: Fence, rank: int = 0, ranks: int = 1) -> Load:
        """Queue a load. If several `ranks` divide the load, read only the batches of `rank`."""
        by_card = [
            (card, self._buffers.divide(replace(job, extents=extents), rank, ranks))
            for card, extents in job.parts()
        ]
        readers = {batch: reader for _, batches in by_card for batch, reader in batches.items()}
        parts: dict[Transfer, Part] = {}

        def size_in_all_ranks(batches: Collection[Batch]) -> int:
            return sum(batch.size * (1 if batch.kv_slice.is_replicated else ranks) for batch in batches)

        for card, all_batches in by_card:
            batches = [batch for batch in all_batches if readers[batch] == rank]
            part = Part(batches, size_in_all_ranks(all_batches))
            # The ranks share the card's bandwidth, so each may take the time that the whole part is allowed.
            tokens = job.tokens * part.size // max(size_in_all_ranks(readers), 1)
            transfer = self._store.create_load(card, sum(batch.size for batch in batches), tokens)
            transfer.priority = job.priority
            parts[transfer] = part
        load = Load(job, fence, readers, parts)
        self._store.submit(self._run(load))
        return load

    def cancel(self, load: Load) -> None:
        """Cancel a load. Its `result` waits for the reads in flight, which take at most `io_timeout`."""
        load.is_cancelled = True
        for transfer in load.parts:
            self._store.cancel(transfer)

    def can_stage(self, transfer: Transfer) -> bool:
        """See `Stager`."""
        if not self._buffers.free:
            return False
        card = transfer.card
        # Until its fence allows the copies, a load would occupy buffers that an older load can use at once.
        if not self._loads[transfer].fence.done():
            if transfer is not next(each for each in self._loads if each.card == card and each.unstaged):
                return False
        elif card == MEMORY_CARD:
            return True
        held = self._held.total()
        usable = held + len(self._buffers.free)
        # Keep one buffer for hits in memory, so that they never wait for a read from a drive.
        is_reserved = held - self._held[MEMORY_CARD] >= max(usable - 1, 1) and card != MEMORY_CARD
        if is_reserved and self._store.client.has_memory_tier:
            return False
        return self._held[card] < usable * _MAX_CARD_SHARE

    def stage(self, transfer: Transfer) -> Piece:
        """See `Stager`."""
        load = self._loads[transfer]
        job = load.job
        batch = load.queued.popleft()
        buffer = self._buffers.free.pop()
        self._held[transfer.card] += 1
        keys = [job.geometry.key(job.hashes, chunk, batch.kv_slice) for chunk in batch.chunks]
        # Only the gateway can copy a checkpoint, because the request overwrites or frees those blocks.
        is_checkpoint = job.geometry.groups[batch.kv_slice.group].is_trailing
        will_store = job.will_store and transfer.card == job.card and not is_checkpoint
        store = self._store.for_tenant(job.tenant)
        piece = store.plan_read(keys, batch.values(buffer), keep_copy=not will_store)
        load.tasks.append(self._store.submit(self._run_batch(load, transfer, batch, buffer, piece)))
        return piece

    async def _run(self, load: Load) -> None:
        if not load.fence.done():
            self._store.submit(self._resume_after(load.fence))
        for transfer, part in load.parts.items():
            if not part.batches:
                continue
            load.queued = deque(part.batches)
            self._loads[transfer] = load
            ended = self._store.runner.move_staged(transfer, self)
            self._resume()
            await completion(ended)
            del self._loads[transfer]
            self._resume()
            while load.tasks:
                await completion(load.tasks.pop())
            if not load.copied.issuperset(part.batches):
                break
        self._finish(load)

    async def _run_batch(
        self, load: Load, transfer: Transfer, batch: Batch, buffer: memoryview, piece: Piece
    ) -> None:
        count = await self._store.finish_read(transfer, piece)
        load.arrived[batch] = sum(batch.value_bytes[:count])
        if count == len(batch.chunks) and await self._buffers.copy(batch, buffer, load.fence):
            load.copied.add(batch)
        else:
            self._store.runner.cancel(transfer)
        self._held[transfer.card] -= 1
        self._buffers.release(buffer, then=self._resume)

    async def _resume_after(self, fence: Fence) -> None:
        with suppress(Exception):  # The copies report a failure of the device.
            await completion(fence)
        self._resume()

    def _resume(self) -> None:
        """Offer the free buffers to the cards, first to those that have the fewest."""
        for card in sorted({transfer.card for transfer in self._loads}, key=self._held.__getitem__):
            self._store.runner.resume(card)
        if not self._buffers.free and not self._held.total():
            # Every buffer is in use by the gateway for a failed read, and may never be released.
            for transfer in self._loads:
                self._store.cancel(transfer)

    def _finish(self, load: Load) -> None:
        missing = [batch for batch in load.batches if batch not in load.copied]
        if missing:
            load.invalid_blocks = [block for batch in missing for block in batch.blocks if block != SKIPPED]
            self._count_failure(load, missing)
        load.result.set_result(bool(load.job.extents) and not missing)

    def _count_failure(self, load: Load, missing: list[Batch]) -> None:
        is_divisible = load.job.geometry.is_divisible
        unused = load.batches[load.batches.index(missing[0]) :] if is_divisible else load.batches
        self._store.stats.record("load_unused_bytes", sum(load.arrived.get(batch, 0) for batch in unused))
        if not load.is_cancelled:
            self._store.stats.record("load_failed_blocks", sum(len(batch.chunks) for batch in missing))
