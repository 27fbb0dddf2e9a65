"""Persists the namespaces' generations and pending clears.

A clear is pending until the cluster's generations include it.
See docs/internals/architecture.md#clears.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import time
from pathlib import Path
from typing import NamedTuple

from akv.v1 import cache_pb2, plan_pb2
from controlplane.base.disk_errors import write_failure
from controlplane.base.logging import LogRateLimiter, get_logger, repeat_field
from controlplane.base.tasks import take_event
from controlplane.model.namespace_names import Clear, ClearTable, is_tenant, name_fields, split_name
from dataplane._native import NamespaceTable
from dataplane.saved_generations import (
    GENERATIONS_VERSION,
    LATER_FILE_TEXT,
    GenerationsFile,
    LostClears,
    SavedGenerations,
)

RETRY_SECONDS = 1.0
_TIME_STEP_SECONDS = 0.001

log = get_logger("dataplane")


class _RecordedClear(NamedTuple):
    """A pending clear that the cluster has recorded at the etcd revision `revision`.

    `replaces` is the cluster's generation of the namespace from before the clear, or None if this gateway had
    already received the generations of `revision`.
    """

    nonce: str
    revision: int
    replaces: str | None


class GenerationStore:
    """Loads the generations and clears from `state_dir` into the native table, and saves later changes."""

    def __init__(self, table: NamespaceTable, state_dir: Path) -> None:
        self._table = table
        self._file = GenerationsFile(state_dir)
        self._unsaved = asyncio.Event()
        self._state = self._load()
        self._set_shared({})
        table.add_pending_clears(self._state.nonces)
        self._count_adopted()
        self._recorded: dict[str, _RecordedClear] = {}
        self._lock = asyncio.Lock()
        self._saved_number = 0
        self._written = asyncio.Event()
        self._failing = False
        self._unreported = asyncio.Event()
        self._log_limiter = LogRateLimiter(burst=10)

    async def run(self) -> None:
        """Save the clients' clears until cancelled. A client gets its reply only after its clear is saved."""
        loop = asyncio.get_running_loop()
        loop.add_reader(self._table.clear_fd, self._on_clear)
        try:
            while True:
                await take_event(self._unsaved, None)
                async with self._lock:
                    await self._save(self._state)
                if self._failing:
                    await asyncio.sleep(RETRY_SECONDS)
        finally:
            loop.remove_reader(self._table.clear_fd)

    async def save(self) -> None:
        """Save the clears in the table now, for a caller that does not `run`. Raises OSError on failure."""
        async with self._lock:
            await self._write(self._state)

    async def clear(self, name: str) -> bool:
        """Clear a namespace or a tenant, and wait until `run` has saved it. False means no record is left."""
        if (number := self._table.clear(name)) is None:
            return False
        while self._saved_number < number:
            await take_event(self._written, RETRY_SECONDS)
        return True

    async def apply(self, cluster_uuid: str, shared: plan_pb2.GenerationTable) -> None:
        """Switch to a cluster's generations, unless the same or a later revision of them is in use."""
        async with self._lock:
            old = self._state
            if cluster_uuid == old.cluster_uuid and shared.revision <= old.revision:
                if shared.revision < old.revision:
                    log.warning("Older generations ignored", revision=shared.revision, in_use=old.revision)
                return
            lost = old.lost
            if lost is not None and lost.affected is None:
                affected = frozenset({shared.default_generation, *shared.namespaces.values()})
                lost = LostClears(nonce=lost.nonce, affected=affected)
            new = SavedGenerations(
                cluster_uuid=cluster_uuid,
                revision=shared.revision,
                default_generation=shared.default_generation,
                namespaces=dict(shared.namespaces),
                clears=old.clears,
                own=old.own,
                lost=lost,
                group=old.group,
                card_epoch=old.card_epoch,
            )
            if cluster_uuid != old.cluster_uuid:
                self._recorded.clear()
            if forgotten := _forgotten_clears(old, new):
                self._table.add_pending_clears({name: secrets.token_hex(16) for name in forgotten})
                self._unreported.set()
            if new == old.model_copy(update={"revision": new.revision}):
                # Only the revision changed. Skip the save, so that a change of cards does not wait for the
                # disk.
                self._state = new
            else:
                # Save the new generations before using them. Otherwise, a crash could bring back a generation
                # whose blocks a client has already seen as cleared.
                await self._save(new)
            await self._update_table()

    async def acknowledge(self, nonces: dict[str, str], revision: int) -> None:
        """Record that the cluster has stored some pending clears in etcd.

        Args:
            nonces: The nonces of the clears, by namespace name.
            revision: An etcd revision that includes the clears. The clears stay pending until this gateway
                has the generations of that revision.
        """
        async with self._lock:
            for name, nonce in nonces.items():
                replaces = self._state.shared_generation(name) if self._state.revision < revision else None
                self._recorded[name] = _RecordedClear(nonce, revision, replaces)
            await self._update_table()

    async def unrecorded_clears(self, wait_seconds: float) -> dict[str, str]:
        """Return the nonces, by namespace name, of the clears that the cluster has not recorded yet.

        If no clear was added since the previous call, first wait up to `wait_seconds` for a new clear.
        """
        await take_event(self._unreported, wait_seconds)
        recorded = {name: clear.nonce for name, clear in self._recorded.items()}
        return dict(self._table.pending_clears()[1].items() - recorded.items())

    async def merge(self, offered: dict[str, Clear]) -> ClearTable:
        """Adopt each clear of a peer that is later than this gateway's clear of the same namespace.

        Returns:
            All clears in effect.
        """
        async with self._lock:
            known = self._state.clears
            later = {name: clear for name, clear in offered.items() if clear.replaces(known.get(name))}
            if later:
                await self._adopt(later)
            return ClearTable(self._state.clears, self._state.own, lost=self._state.lost is not None)

    def list_clears(self) -> list[cache_pb2.CacheNamespace]:
        """Return the namespaces that have a pending clear."""
        return [
            cache_pb2.CacheNamespace(name=name, generation=self._table.generation(name), cleared=clear.time)
            for name, clear in self._state.clears.items()
        ]

    def cleared_names(self) -> set[str]:
        """Return the namespaces that have a generation of their own."""
        return {*self._state.namespaces, *self._table.pending_clears()[1]}

    def has_lost_generation(self, name: str) -> bool:
        """Return True if a namespace or tenant uses private keys because the saved clears were damaged."""
        generations = map(self._state.shared_generation, {name, split_name(name)[0]})
        return any(self._state.safe_generation(shared) != shared for shared in generations)

    async def _adopt(self, clears: dict[str, Clear]) -> None:
        old = self._state
        # A client's clear that is not saved yet stays in effect, and `_save` dates it after the peer's clear.
        self._table.replace_pending_clears(old.nonces, {name: clear.nonce for name, clear in clears.items()})
        await self._save(old.model_copy(update={"clears": old.clears | clears}))
        if (suppressed := self._log_limiter.admit(self._adopt)) is not None:
            log.info("Clears of peers adopted", namespaces=len(clears), **repeat_field(suppressed))

    def _count_adopted(self) -> None:
        adopted = self._state.clears.keys() - self._state.own
        tenants = sum(map(is_tenant, adopted))
        self._table.set_adopted_clears(len(adopted) - tenants, tenants)

    def _on_clear(self) -> None:
        os.eventfd_read(self._table.clear_fd)
        self._unsaved.set()
        self._unreported.set()

    async def _update_table(self) -> None:
        state = self._state
        included = {}
        for name in [name for name, clear in self._recorded.items() if clear.revision <= state.revision]:
            clear = self._recorded.pop(name)
            if state.shared_generation(name) == clear.replaces:
                # The generation is unchanged, so a restore of etcd has lost the clear. Report the clear to
                # the cluster again.
                self._unreported.set()
            else:
                included[name] = clear.nonce
        self._set_shared(included)
        pending = self._table.pending_clears()[1]
        if pending != state.nonces:
            await self._save(state)

    def _set_shared(self, included: dict[str, str]) -> None:
        state = self._state
        namespaces = {name: state.safe_generation(shared) for name, shared in state.namespaces.items()}
        self._table.set_shared(state.safe_generation(state.default_generation), namespaces, included)

    def _load(self) -> SavedGenerations:
        state, is_damaged = self._file.read()
        if self._file.is_later():
            effect = "every namespace starts empty on this gateway, and no clear can be saved"
            file = str(self._file.path)
            log.warning("namespace_generations_too_new", file=file, reason=LATER_FILE_TEXT, effect=effect)
            return state
        if is_damaged:
            effect = "every namespace starts empty on this gateway" if state.lost else "no clear was lost"
            log.warning("namespace_generations_damaged", file=str(self._file.path), effect=effect)
        is_outdated = state.version != GENERATIONS_VERSION
        if is_damaged or is_outdated or self._file.marker.exists() != state.has_local_clears:
            self._unsaved.set()
        return state

    async def _save(self, state: SavedGenerations) -> None:
        """Like `_write`, but log a failure, and let `run` retry."""
        try:
            await self._write(state)
        except OSError as error:
            path = self._file.path
            if self._log_limiter.admit(path) is not None:
                fields = {"file": str(path), "reason": write_failure(path, error)}
                log.error("namespace_generations_not_saved", **fields)  # noqa: TRY400 - no traceback needed
            self._failing = True
            self._unsaved.set()
        else:
            self._failing = False

    async def _write(self, state: SavedGenerations) -> None:
        """Save `state` with the pending clears of the native table, which may include new clients' clears."""
        number, pending = self._table.pending_clears()
        clears = {name: clear for name, clear in state.clears.items() if name in pending}
        own = set(state.own & pending.keys())
        for name, nonce in pending.items() - state.nonces.items():
            # If the clock is behind, peers would replace this clear with the previous one, and so undo it.
            earliest = clears[name].time + _TIME_STEP_SECONDS if name in clears else 0.0
            clears[name] = Clear(max(time.time(), earliest), nonce)
            own.add(name)
            if (suppressed := self._log_limiter.admit(name)) is not None:
                log.info("namespace_cleared", **name_fields(name), **repeat_field(suppressed))
        self._state = state.model_copy(update={"clears": clears, "own": frozenset(own)})
        self._count_adopted()
        await asyncio.to_thread(self._file.write, self._state)
        self._table.set_saved(number)
        self._saved_number = number
        self._written.set()


def _forgotten_clears(old: SavedGenerations, new: SavedGenerations) -> set[str]:
    """Return the cleared namespaces whose cleared blocks would become visible again under `new`.

    A namespace falls back to the default generation when the cluster has no record of its clear, because the
    gateway has moved to another cluster or the record was deleted by hand. `clustercli namespace prune` also
    deletes records, but is safe because it replaces the default generation.
    """
    if new.cluster_uuid == old.cluster_uuid and new.default_generation != old.default_generation:
        return set()
    return old.namespaces.keys() - new.namespaces.keys()
