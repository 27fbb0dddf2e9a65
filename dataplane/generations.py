"""Persists the namespaces' generations and pending clears.

A clear is pending until the cluster's generations include it. The design is in docs/design/clears.md.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import time
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

from pydantic import BaseModel, Field

from akv.v1 import cache_pb2, plan_pb2
from controlplane.base.disk_errors import write_failure
from controlplane.base.files import write_atomically
from controlplane.base.logging import LogRateLimiter, get_logger, repeat_field
from controlplane.base.namespaces import Clear
from controlplane.base.tasks import take_event
from dataplane._native import NamespaceTable

GENERATIONS_FILE = "namespace_generations"
# This marker exists while GENERATIONS_FILE contains clears that no cluster has recorded. If GENERATIONS_FILE
# is damaged, the marker shows whether clears were lost. The marker is empty, so it cannot be corrupted
# itself.
LOCAL_CLEARS_FILE = "has_local_clears"
RETRY_SECONDS = 1.0
_TIME_STEP_SECONDS = 0.001
# Peers exchange `_LostClears` as a clear of this name, which no namespace can have.
_EVERY_NAMESPACE = ""

log = get_logger("dataplane")


class _LostClears(BaseModel, frozen=True):
    """Represents the pending clears that were lost when GENERATIONS_FILE was damaged.

    The namespaces of these clears are unknown, so every namespace is treated as cleared.

    Attributes:
        nonce: Hashed with each affected generation to derive a generation that is private to this gateway.
        affected: The generations in the first `GenerationTable` that arrived after the loss. Until a table
            arrives, the value is None and every generation is affected.
        noticed_at: Unix time in seconds.
    """

    nonce: str
    affected: frozenset[str] | None = None
    noticed_at: float = Field(default_factory=time.time)


class _State(BaseModel, frozen=True):
    """The saved state: a `GenerationTable`, its cluster's UUID, and each pending clear's nonce and time."""

    cluster_uuid: str = ""
    revision: int = 0
    default_generation: str = ""
    namespaces: dict[str, str] = {}
    clears: dict[str, str]
    cleared_at: dict[str, float] = {}
    lost: _LostClears | None = None

    @property
    def has_local_clears(self) -> bool:
        return bool(self.clears) or self.lost is not None

    def safe_generation(self, shared: str) -> str:
        """Return the cluster's generation `shared`, unless a lost clear may have invalidated it.

        In that case, return a substitute that only this gateway uses. See `_LostClears`.
        """
        if self.lost is not None and (self.lost.affected is None or shared in self.lost.affected):
            return blake2b((self.lost.nonce + shared).encode(), digest_size=16).hexdigest()
        return shared

    def shared_generation(self, name: str) -> str:
        return self.namespaces.get(name, self.default_generation)

    def clears_for_peers(self) -> dict[str, Clear]:
        clears = {name: Clear(self.cleared_at.get(name, 0.0), nonce) for name, nonce in self.clears.items()}
        if self.lost is not None:
            clears[_EVERY_NAMESPACE] = Clear(self.lost.noticed_at, self.lost.nonce)
        return clears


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
        self._path = state_dir / GENERATIONS_FILE
        self._marker = state_dir / LOCAL_CLEARS_FILE
        self._unsaved = asyncio.Event()
        self._state = self._load()
        self._set_shared({})
        table.add_pending_clears(self._state.clears)
        self._recorded: dict[str, _RecordedClear] = {}
        self._lock = asyncio.Lock()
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
                lost = _LostClears(nonce=lost.nonce, affected=affected)
            new = _State(
                cluster_uuid=cluster_uuid,
                revision=shared.revision,
                default_generation=shared.default_generation,
                namespaces=dict(shared.namespaces),
                clears=old.clears,
                cleared_at=old.cleared_at,
                lost=lost,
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

    async def merge(self, offered: dict[str, Clear]) -> dict[str, Clear]:
        """Adopt each clear of a peer that is later than this gateway's clear of the same namespace.

        Returns:
            All clears in effect, by namespace name. Gateways with equal results use equal generations.
        """
        async with self._lock:
            if self._state.cluster_uuid:
                await self._leave_cluster()
            own = self._state.clears_for_peers()
            later = {name: clear for name, clear in offered.items() if name not in own or clear > own[name]}
            if later:
                await self._adopt(later)
            return self._state.clears_for_peers()

    def list_clears(self) -> list[cache_pb2.CacheNamespace]:
        """Return the namespaces that have a pending clear."""
        return [
            cache_pb2.CacheNamespace(
                name=name,
                generation=self._table.generation(name),
                cleared=self._state.cleared_at.get(name, 0),
            )
            for name in self._state.clears
        ]

    async def _leave_cluster(self) -> None:
        """Replace a former cluster's generations, which peers do not know, with equivalent clears."""
        old = self._state
        nonces = {name: secrets.token_hex(16) for name in old.namespaces}
        self._table.replace_pending_clears(old.clears, nonces)
        was_all_cleared = bool(old.safe_generation(old.default_generation))
        lost = _LostClears(nonce=secrets.token_hex(16)) if was_all_cleared else None
        await self._save(_State(clears=old.clears, cleared_at=old.cleared_at, lost=lost))
        self._set_shared({})

    async def _adopt(self, clears: dict[str, Clear]) -> None:
        old = self._state
        lost = old.lost
        if everything := clears.pop(_EVERY_NAMESPACE, None):
            lost = _LostClears(nonce=everything.nonce, noticed_at=everything.time)
            log.warning("A peer has cleared every namespace")
        nonces = {name: clear.nonce for name, clear in clears.items()}
        times = {name: clear.time for name, clear in clears.items()}
        # A client's clear that is not saved yet stays in effect, and `_save` dates it after the peer's clear.
        self._table.replace_pending_clears(old.clears, nonces)
        self._state = _State(clears=old.clears | nonces, cleared_at=old.cleared_at | times, lost=lost)
        await self._save(self._state)
        self._set_shared({})
        log.info("Clears of peers adopted", namespaces=len(nonces))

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
        if pending != state.clears:
            await self._save(state)

    def _set_shared(self, included: dict[str, str]) -> None:
        state = self._state
        namespaces = {name: state.safe_generation(shared) for name, shared in state.namespaces.items()}
        self._table.set_shared(state.safe_generation(state.default_generation), namespaces, included)

    def _load(self) -> _State:
        marked = self._marker.exists()
        if not marked and not self._path.exists():
            return _State(clears={})
        try:
            state = _decode(self._path.read_bytes())
        except (OSError, ValueError):
            effect = "every namespace starts empty on this gateway" if marked else "no clear was lost"
            log.warning("namespace_generations_damaged", file=str(self._path), effect=effect)
            self._unsaved.set()
            return _State(clears={}, lost=_LostClears(nonce=secrets.token_hex(16)) if marked else None)
        if marked != state.has_local_clears:
            self._unsaved.set()
        return state

    def _write(self, state: _State) -> None:
        write_atomically(self._path, _encode(state), 0o600)
        if state.has_local_clears:
            write_atomically(self._marker, "", 0o600)
        else:
            self._marker.unlink(missing_ok=True)

    async def _save(self, state: _State) -> None:
        number, clears = self._table.pending_clears()
        cleared_at = {name: at for name, at in self._state.cleared_at.items() if name in clears}
        for name, _ in clears.items() - self._state.clears.items():
            # If the clock is behind, peers would replace this clear with the previous one, and so undo it.
            cleared_at[name] = max(time.time(), cleared_at.get(name, 0.0) + _TIME_STEP_SECONDS)
            if (suppressed := self._log_limiter.admit(name)) is not None:
                log.info("namespace_cleared", namespace=name, **repeat_field(suppressed))
        self._state = state.model_copy(update={"clears": clears, "cleared_at": cleared_at})
        try:
            await asyncio.to_thread(self._write, self._state)
        except OSError as error:
            if self._log_limiter.admit(self._path) is not None:
                fields = {"file": str(self._path), "reason": write_failure(self._path, error)}
                log.error("namespace_generations_not_saved", **fields)  # noqa: TRY400 - no traceback needed
            self._failing = True
            self._unsaved.set()
        else:
            self._failing = False
            self._table.set_saved(number)


def _checksum(document: bytes) -> bytes:
    return blake2b(document, digest_size=16).hexdigest().encode()


def _encode(state: _State) -> bytes:
    """Serialize `state` as a line of JSON, followed by a line with its checksum.

    Without the checksum, a flipped bit in a namespace name would silently undo a clear.
    """
    document = state.model_dump_json().encode()
    return b"%s\n%s\n" % (document, _checksum(document))


def _decode(content: bytes) -> _State:
    document, checksum = content.splitlines()
    if checksum != _checksum(document):
        raise ValueError("wrong checksum")
    return _State.model_validate_json(document)


def _forgotten_clears(old: _State, new: _State) -> set[str]:
    """Return the cleared namespaces whose cleared blocks would become visible again under `new`.

    A namespace falls back to the default generation when the cluster has no record of its clear, because the
    gateway has moved to another cluster or the record was deleted by hand. `clustercli namespace prune` also
    deletes records, but is safe because it replaces the default generation.
    """
    if new.cluster_uuid == old.cluster_uuid and new.default_generation != old.default_generation:
        return set()
    return old.namespaces.keys() - new.namespaces.keys()
