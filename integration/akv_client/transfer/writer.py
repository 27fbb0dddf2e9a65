"""Runs the stores of each dialog in order, and those of different dialogs in parallel."""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from itertools import compress
from typing import NamedTuple

from akv_client.identity.keys import part_key
from akv_client.request import Request
from akv_client.transfer.card_queue import Outcome, Transfer
from akv_client.transfer.dialogs import Dialog, Dialogs, Placement, is_prefix
from akv_client.transfer.gateway import Gateway, block_size
from akv_client.transfer.memory_tier import keep_in_memory
from akv_client.transfer.parts import Part, round_ends
from akv_client.transfer.runner import TransferRunner
from akv_client.transfer.tasks import completion
from akv_client.values import Status

MAX_STORE_WAIT = 20.0
"""Seconds for which a store may wait for its card, and hold the engine's memory meanwhile."""

# After a block fails to store, stores of the dialog's later blocks are dropped for this long without querying
# the card, which may be hung.
_HOLE_SECONDS = 1.0


class StoreResult(NamedTuple):
    """The outcome of a store.

    Attributes:
        end: All of the store's blocks before this position are on the card.
        behind_gap: The store completed, but an earlier block is missing from the card. This is possible only
            with `allow_gaps`.
    """

    outcome: Outcome
    end: int
    behind_gap: bool = False

    @property
    def complete(self) -> bool:
        return self.outcome is Outcome.COMPLETE


@dataclass(eq=False)
class _Store:
    """An unfinished store.

    Attributes:
        chained: The positions of the store's blocks that later blocks depend on. Sliding windows and
            recurrent states are not included.
        end: As in `StoreResult`.
        on_card: By part name, the positions that the card had before this store wrote any.
        written: By part name, the positions that this store has written.
        transfer: The latest round of writes.
        is_shed: `Writer.shed` has dropped the store.
        wakeup: Completing this future makes the store check whether it must still wait for another store.
    """

    hashes: Sequence[bytes]
    parts: Mapping[bytes, Part]
    dialog: Dialog
    chained: set[int]
    allow_gaps: bool
    queued_at: float
    end: int = 0
    on_card: dict[bytes, set[int]] = field(default_factory=lambda: defaultdict(set))
    written: dict[bytes, set[int]] = field(default_factory=lambda: defaultdict(set))
    transfer: Transfer | None = None
    is_shed: bool = False
    wakeup: Future[None] = field(default_factory=Future)
    finished: Future[None] = field(default_factory=Future)

    def wake(self) -> None:
        if not self.wakeup.done():
            self.wakeup.set_result(None)

    async def wait_for(self, earlier: _Store) -> None:
        """Wait until an earlier store has finished, or this store is shed."""
        earlier.finished.add_done_callback(lambda _: self.wake())
        while not earlier.finished.done() and not self.is_shed:
            self.wakeup = Future()
            await completion(self.wakeup)

    @property
    def completes_checkpoint(self) -> bool:
        """True if this store only adds sliding windows or recurrent states to the preceding store's blocks.

        Such a store is not dropped for waiting too long, because those blocks cannot be restored without it.
        """
        return not self.chained and not all(part.trailing for part in self.parts.values())

    @property
    def is_behind_gap(self) -> bool:
        """True if a part's blocks do not continue the prefix that is known to be on the card."""
        return any(
            self.dialog.stored_until.get(name, -1) < max(part.blocks)
            for name, part in self.parts.items()
            if part.blocks and not part.trailing
        )


class Writer:
    """Queue of a connector's stores. Only tasks of the `TaskLoop` may use this class.

    Without `allow_gaps`, blocks that follow a missing block are not written. So under overload, a dialog
    loses only a suffix.
    """

    def __init__(self, gateway: Gateway, runner: TransferRunner, dialogs: Dialogs) -> None:
        self._gateway = gateway
        self._client = gateway.client
        self._runner = runner
        self._dialogs = dialogs
        self._stores: list[_Store] = []

    async def store(
        self, hashes: Sequence[bytes], parts: Mapping[bytes, Part], allow_gaps: bool
    ) -> StoreResult:
        """See `BlockStore.store_parts`."""
        if not any(block_size(block) for part in parts.values() for block in part.blocks.values()):
            return StoreResult(Outcome.COMPLETE, len(hashes))
        chained = {position for part in parts.values() if not part.trailing for position in part.blocks}
        store = _Store(hashes, parts, self._dialogs.find(hashes), chained, allow_gaps, time.monotonic())
        self._stores.append(store)
        try:
            result = await self._store_on_card(store)
            return await self._store_in_memory(store, result) if self._client.has_memory_tier else result
        finally:
            self._stores.remove(store)
            store.finished.set_result(None)

    def shed(self) -> None:
        """See `BlockStore.shed_stores`."""
        for store in self._stores:
            store.is_shed = True
            store.wake()
            if store.transfer:
                self._runner.cancel(store.transfer)

    async def _store_on_card(self, store: _Store) -> StoreResult:
        for earlier in [other for other in self._stores[:-1] if is_prefix(other.hashes, store.hashes)]:
            await store.wait_for(earlier)
        if store.is_shed or self._is_behind_hole(store):
            return StoreResult(Outcome.SHED, 0)
        outcome = await self._run(store)
        self._update_hole(store, outcome)
        behind_gap = store.allow_gaps and outcome is Outcome.COMPLETE and store.is_behind_gap
        return StoreResult(outcome, store.end, behind_gap)

    async def _store_in_memory(self, store: _Store, result: StoreResult) -> StoreResult:
        """Give the memory tier the blocks that no write has brought there, and return the store's result."""
        for name, part in store.parts.items():
            unwritten = part.blocks.keys() - store.written[name]
            keep = partial(keep_in_memory, self._gateway, store.hashes, name, part)
            await keep(unwritten & store.on_card[name], write_later=False)
            await keep(unwritten - store.on_card[name], write_later=True)
        # The caller of a complete store may reuse its buffers at once, while a hung gateway could read them.
        buffers = [block for part in store.parts.values() for block in part.blocks.values()]
        is_unsafe = result.complete and self._gateway.is_busy(buffers)
        return StoreResult(Outcome.FAILED, 0) if is_unsafe else result

    def _is_behind_hole(self, store: _Store) -> bool:
        dialog = store.dialog
        is_recent = time.monotonic() < dialog.hole_expiry
        return is_recent and dialog.hole < min(store.chained, default=len(store.hashes))

    def _update_hole(self, store: _Store, outcome: Outcome) -> None:
        dialog = store.dialog
        if unwritten := [position for position in store.chained if position >= store.end]:
            dialog.hole = min(unwritten)
            # Until `hole_expiry`, stores of the dialog's later blocks are dropped. With `allow_gaps`, nothing
            # else keeps them from an overloaded card, so the period is longer if this store was shed or
            # stalled.
            is_lasting = store.allow_gaps and outcome is not Outcome.FAILED
            dialog.hole_expiry = time.monotonic() + (MAX_STORE_WAIT if is_lasting else _HOLE_SECONDS)
        elif dialog.hole in store.chained:
            dialog.hole_expiry = -math.inf

    async def _run(self, store: _Store) -> Outcome:
        while not store.is_shed:
            earlier = self._stores[: self._stores.index(store)]
            placement = await self._dialogs.place(store.dialog, store.hashes, store.parts)
            if placement is None:
                return Outcome.FAILED
            store.on_card.update({name: stored.copy() for name, stored in placement.stored.items()})
            await self._dialogs.find_elsewhere(store.hashes, store.parts, placement)
            hole = min(placement.holes(store.parts).values(), default=len(store.hashes))
            # If an earlier store of another dialog with the same prefix is about to write the missing block,
            # wait for that store and look up again.
            fillers = [other for other in earlier if self._fills(other, store.hashes, hole)]
            if not fillers:
                outcome = await self._write(store, placement, len(store.hashes) if store.allow_gaps else hole)
                self._dialogs.record(store.dialog, store.parts, placement)
                return outcome
            await store.wait_for(fillers[0])
        return Outcome.SHED

    def _fills(self, store: _Store, hashes: Sequence[bytes], position: int) -> bool:
        is_offered = position < len(hashes) and position in store.chained
        return is_offered and store.hashes[position] == hashes[position]

    async def _write(self, store: _Store, placement: Placement, hole: int) -> Outcome:
        """Write the missing blocks before position `hole`, in rounds that each leave a restorable prompt."""
        missing = {
            name: sorted(part.blocks.keys() - placement.stored[name]) for name, part in store.parts.items()
        }
        positions = {position for name in missing for position in missing[name] if position < hole}
        store.end = min(positions, default=hole)
        for end in round_ends(store.parts.values(), positions):
            to_write = {name: [at for at in missing[name] if store.end <= at <= end] for name in missing}
            if any(to_write.values()):
                outcome = await self._write_round(store, placement, to_write)
                if outcome is not Outcome.COMPLETE:
                    return outcome
            store.end = end + 1
        store.end = hole
        return Outcome.COMPLETE if hole == len(store.hashes) else Outcome.SHED

    async def _write_round(
        self, store: _Store, placement: Placement, to_write: Mapping[bytes, list[int]]
    ) -> Outcome:
        if store.is_shed:
            return Outcome.SHED
        size = sum(block_size(store.parts[name].blocks[at]) for name in to_write for at in to_write[name])
        is_first = store.transfer is None
        queued_at = store.queued_at if is_first else time.monotonic()
        transfer = Transfer("store", placement.card, size, MAX_STORE_WAIT, queued_at)
        if not store.completes_checkpoint:
            transfer.start_deadline = queued_at + MAX_STORE_WAIT
        store.transfer = transfer

        results = {
            name: self._put(store, transfer, name, positions, placement.stored[name], is_first)
            for name, positions in to_write.items()
            if positions
        }
        for name, result in results.items():
            written = await completion(result)
            store.written[name].update(compress(to_write[name], written))
            placement.stored[name].update(store.written[name])
        assert transfer.outcome is not None
        return transfer.outcome

    def _put(
        self,
        store: _Store,
        transfer: Transfer,
        name: bytes,
        positions: list[int],
        stored: set[int],
        is_first: bool,
    ) -> Future[list[bool]]:
        """Queue the writes of one part's blocks.

        A store's first PUT passes the earlier positions in `stored` as its prefix, so that the gateway
        refreshes those blocks, which keeps the card from evicting them.
        """
        part = store.parts[name]
        buffers = [part.blocks[position] for position in positions]

        def submit(batch: slice, timeout: float) -> Request[list[Status]]:
            parent = part.parent(positions[batch.start])
            # If the preceding block is missing or on another server, pass the nearest earlier block as the
            # batch's prefix, because a full card first evicts blocks whose parent it lacks.
            if parent >= 0 and parent not in stored and parent not in part.blocks:
                parent = max((at for at in (*stored, *positions) if at < parent), default=-1)
            prefix = [] if parent < 0 else [parent]
            if is_first and batch.start == 0:
                prefix[:0] = sorted(position for position in stored if position < parent)
            return self._client.submit_put(
                [part_key(store.hashes[position], name) for position in positions[batch]],
                buffers[batch],
                [part_key(store.hashes[position], name) for position in prefix],
                anchor=store.hashes[-1],
                trailing=part.trailing,
                timeout=timeout,
            )

        return self._runner.move(transfer, buffers, submit)
