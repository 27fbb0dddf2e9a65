"""Tells the software cards and the memory tier about the gateway's namespaces.

See docs/internals/architecture.md#eviction.
"""

from __future__ import annotations

import asyncio
import json
import os
import threading
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Annotated

from pydantic import AfterValidator, TypeAdapter

from controlplane.base.disk_errors import write_failure
from controlplane.base.files import write_atomically
from controlplane.base.logging import LogRateLimiter, get_logger
from controlplane.base.tasks import take_event
from controlplane.model.namespace_names import check_namespace_name, is_tenant, split_name
from dataplane._native import Dataplane
from dataplane.generations import GenerationStore

# A JSON list of the tenants' full names, and then of the namespaces, that have had a client on this gateway,
# each with the most recent one last. No block depends on the file, so a damaged file counts as empty.
NAMES_FILE = "namespace_names"
# An empty file, with which `akv serve` states that NAMES_FILE has the name of every block on its cards.
COMPLETE_FILE = "names_complete"
# Together, these are as many as a card keeps shares for.
MAX_NAMESPACES = 16_384
MAX_TENANTS = 49_152
# Limits the work that clients can cause by connecting or clearing in a loop.
_PAUSE_SECONDS = 0.1
_NAMES = TypeAdapter(list[Annotated[str, AfterValidator(check_namespace_name)]])

log = get_logger("dataplane")


def read_names(state_dir: Path) -> list[str]:
    """Return the full names of the tenants and namespaces that have had a client on the gateway."""
    return _load(state_dir) or []


def has_complete_names(state_dir: Path) -> bool:
    """Return True if a name that `read_names` lacks has had no client, and has no blocks."""
    names = _load(state_dir)
    if names is None or not (state_dir / COMPLETE_FILE).exists():
        return False
    tenants = sum(map(is_tenant, names))
    return tenants < MAX_TENANTS and len(names) - tenants < MAX_NAMESPACES


def _load(state_dir: Path) -> list[str] | None:
    try:
        return keep_recent(_NAMES.validate_json((state_dir / NAMES_FILE).read_bytes()))
    except (OSError, ValueError):
        return None


def keep_recent(names: list[str]) -> list[str]:
    """Return the tenants and then the namespaces that fit the limits. `names` has the most recent one last.

    Tenants displace no namespace, and only the namespaces with the most tenants lose any.
    """
    namespaces = [name for name in names if not is_tenant(name)]
    tenants = [name for name in names if is_tenant(name)]
    if len(tenants) > MAX_TENANTS:
        seen: Counter[str] = Counter()
        places = {}
        for name in reversed(tenants):
            seen[_namespace_of(name)] += 1
            places[name] = seen[_namespace_of(name)]
        kept = set(sorted(places, key=places.__getitem__)[:MAX_TENANTS])
        tenants = [name for name in tenants if name in kept]
    return [*tenants, *namespaces[-MAX_NAMESPACES:]]


class NamespacePublisher:
    """Publishes the namespaces again whenever a client connects, or a generation or a secret changes.

    `shares_cards` is True if other gateways use the same cards.
    """

    def __init__(
        self, dataplane: Dataplane, generations: GenerationStore, state_dir: Path, *, shares_cards: bool
    ) -> None:
        self._shares_cards = shares_cards
        self._dataplane = dataplane
        self._generations = generations
        self._path = state_dir / NAMES_FILE
        loaded = _load(state_dir)
        self._served = loaded or []
        self._saved = None if loaded is None else set(loaded)
        self._save_lock = threading.Lock()
        self._changed = asyncio.Event()
        self._log_limiter = LogRateLimiter()

    async def run(self) -> None:
        """Publish until cancelled."""
        loop = asyncio.get_running_loop()
        descriptor = self._dataplane.namespaces.change_fd
        loop.add_reader(descriptor, self._on_change)
        try:
            while True:
                self._add_opened()
                await asyncio.to_thread(lambda: self._dataplane.publish_namespaces(*self._choose()))
                await asyncio.to_thread(self._save)
                await asyncio.sleep(_PAUSE_SECONDS)
                await take_event(self._changed, None)
        finally:
            loop.remove_reader(descriptor)
            self._add_opened()
            self._save()

    def _on_change(self) -> None:
        os.eventfd_read(self._dataplane.namespaces.change_fd)
        self._changed.set()

    def _add_opened(self) -> None:
        table = self._dataplane.namespaces
        # An engine's session may outlast any number of short jobs.
        opened = table.take_opened() | {each.name for each in table.status()}
        earlier = [name for name in self._served if name not in opened]
        self._served = keep_recent([*earlier, *opened])

    def _choose(self) -> tuple[set[str], set[str]]:
        """Return the namespaces to publish with their names, and those to publish without."""
        with_secret = self._dataplane.names_with_secrets()
        named = {*self._served, *with_secret}
        # The control plane knows the names of cleared namespaces, which can be too many for a card.
        cleared = self._generations.cleared_names()
        if with_secret:
            # The cleared namespaces without a secret belong to other gateways.
            cleared = {name for name in cleared if _namespace_of(name) in with_secret}
        if not self._shares_cards:
            return named, cleared
        # Publishing a private generation would retire the blocks that the other gateways use.
        private = set(filter(self._generations.has_lost_generation, named | cleared))
        return named - private, cleared - private

    def _save(self) -> None:
        with self._save_lock:  # The last save may start while a cancelled one is still running.
            served = self._served
            if set(served) == self._saved:
                return
            try:
                write_atomically(self._path, json.dumps(served), 0o600)
            except OSError as error:
                with suppress(OSError):
                    self._path.with_name(COMPLETE_FILE).unlink()
                if served and self._log_limiter.admit(None) is not None:
                    reason = write_failure(self._path, error)
                    log.warning("Names of namespaces not saved", file=str(self._path), reason=reason)
            else:
                self._saved = set(served)


def _namespace_of(name: str) -> str:
    return split_name(name)[0]
