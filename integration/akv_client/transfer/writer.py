"""Runs the stores of each dialog in order, and those of different dialogs in parallel."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from itertools import compress
from typing import NamedTuple

from akv_client.identity.keys import part_key
from akv_client.request import Request
from akv_client.transfer.backlog import Verdict, give_to_backlog
from akv_client.transfer.card_queue import Outcome, Transfer
from akv_client.transfer.dialogs import Dialog, Dialogs, Placement, is_prefix
from akv_client.transfer.gateway import Gateway, block_size
from akv_client.transfer.parts import Part, join_parts, round_ends
from akv_client.transfer.runner import Piece, TransferRunner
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
        end: All of the store's blocks before this position are in the gateway's backlog or on the card.
        behind_gap: The store completed, but this server lacks an earlier block. This is possible only with
            `allow_gaps`.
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
        after: The earlier stores that this store has yet to wait for.
        has_written: The store has started a round of writes.
        result: The result, if an earlier store has given this store's blocks to the backlog with its own.
    """

    hashes: Sequence[bytes]
    parts: Mapping[bytes, Part]
    dialog: Dialog
    chained: set[int]
    allow_gaps: bool
    queued_at: float
    end: int = 0
    after: list[_Store] = field(default_factory=list)
    has_written: bool = False
    result: StoreResult | None = None
    finished: Future[None] = field(default_factory=Future)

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
        self._writing_through = 0

    @property
    def waits_for_cards(self) -> bool:
        """See `BlockStore.stores_wait_for_cards`."""
        return bool(self._writing_through) or not (self._client.has_backlog and self._client.connected)

    async def store(
        self, hashes: Sequence[bytes], parts: Mapping[bytes, Part], allow_gaps: bool, tenant: str | None
    ) -> StoreResult:
        """See `BlockStore.store_parts`."""
        if not any(block_size(block) for part in parts.values() for block in part.blocks.values()):
            return StoreResult(Outcome.COMPLETE, len(hashes))
        chained = {position for part in parts.values() if not part.trailing for position in part.blocks}
        dialog = self._dialogs.find(hashes, tenant)
        store = _Store(hashes, parts, dialog, chained, allow_gaps, time.monotonic())
        store.after = [earlier for earlier in self._stores if self._precedes(earlier, store)]
        self._stores.append(store)
        try:
            for earlier in store.after:
                await completion(earlier.finished)
            store.after.clear()
            if store.result is None and self._is_behind_hole(store):
                return StoreResult(Outcome.SHED, 0)
            return store.result or await self._write_back(store) or await self._write_through(store)
        finally:
            self._stores.remove(store)
            store.finished.set_result(None)

    def _precedes(self, earlier: _Store, store: _Store) -> bool:
        shares_requests = earlier.dialog is store.dialog and self._client.has_backlog
        return shares_requests or is_prefix(earlier.hashes, store.hashes)

    async def _write_back(self, store: _Store) -> StoreResult | None:
        """Give a store to the gateway's backlog. Return None if the store must be written through instead.

        The dialog's waiting stores join this one, because each round trip has to wait for the GIL.
        """
        if not self._client.has_backlog:
            return None
        joined = [store]
        parts = store.parts
        for later in self._stores[self._stores.index(store) + 1 :]:
            if later.dialog is store.dialog:
                # Only a store that waits for this one keeps its buffers unchanged for long enough.
                if store not in later.after or not (both := join_parts(parts, later.parts)):
                    break
                joined.append(later)
                parts = both
        hashes = max((each.hashes for each in joined), key=len)
        verdict = await give_to_backlog(
            self._gateway, store.dialog, hashes, parts, allow_gaps=store.allow_gaps
        )
        if verdict is Verdict.REFUSED:
            return None
        outcome = Outcome.FAILED if verdict is Verdict.FAILED else Outcome.COMPLETE
        for each in joined:
            each.end = len(each.hashes) if outcome is Outcome.COMPLETE else 0
            each.result = StoreResult(outcome, each.end, behind_gap=verdict is Verdict.BEHIND_GAP)
        self._update_hole(store, outcome)
        return store.result

    async def _write_through(self, store: _Store) -> StoreResult:
        self._writing_through += 1
        try:
            outcome = await self._run(store)
        finally:
            self._writing_through -= 1
        self._update_hole(store, outcome)
        behind_gap = store.allow_gaps and outcome is Outcome.COMPLETE and store.is_behind_gap
        return StoreResult(outcome, store.end, behind_gap)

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
        while True:
            earlier = self._stores[: self._stores.index(store)]
            placement = await self._dialogs.place(store.dialog, store.hashes, store.parts)
            if placement is None:
                return Outcome.FAILED
            await self._dialogs.find_elsewhere(store.dialog, store.hashes, store.parts, placement)
            hole = min(placement.holes(store.parts).values(), default=len(store.hashes))
            # If an earlier store of another dialog with the same prefix is about to write the missing block,
            # wait for that store and look up again.
            fillers = [other for other in earlier if self._fills(other, store.hashes, hole)]
            if not fillers:
                outcome = await self._write(store, placement, len(store.hashes) if store.allow_gaps else hole)
                self._dialogs.record(store.dialog, store.parts, placement)
                return outcome
            await completion(fillers[0].finished)

    def _fills(self, store: _Store, hashes: Sequence[bytes], position: int) -> bool:
        is_offered = position < len(hashes) and position in store.chained
        return is_offered and store.hashes[position] == hashes[position]

    async def _write(self, store: _Store, placement: Placement, hole: int) -> Outcome:
        """Write the missing blocks before position `hole`, in rounds that each leave a restorable prompt."""
        # With a maximum age, the blocks that the card has are written too, so that they get a new age.
        skipped = {} if self._client.has_max_age else placement.stored
        missing = {
            name: sorted(part.blocks.keys() - skipped.get(name, ())) for name, part in store.parts.items()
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
        size = sum(block_size(store.parts[name].blocks[at]) for name in to_write for at in to_write[name])
        is_first = not store.has_written
        queued_at = store.queued_at if is_first else time.monotonic()
        transfer = Transfer("store", placement.card, size, MAX_STORE_WAIT, queued_at)
        if not store.completes_checkpoint:
            transfer.start_deadline = queued_at + MAX_STORE_WAIT
        store.has_written = True

        results = {
            name: self._put(store, transfer, name, positions, placement.stored[name], is_first)
            for name, positions in to_write.items()
            if positions
        }
        for name, result in results.items():
            written = await completion(result)
            placement.stored[name].update(compress(to_write[name], written))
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
            return store.dialog.client.submit_put(
                [part_key(store.hashes[position], name) for position in positions[batch]],
                buffers[batch],
                [part_key(store.hashes[position], name) for position in prefix],
                anchor=store.hashes[-1],
                trailing=part.trailing,
                timeout=timeout,
            )

        piece = Piece(buffers, submit)
        self._runner.move(transfer, piece)
        return piece.result
