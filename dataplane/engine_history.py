"""Remembers the engines that have stored blocks, so that a later engine can tell why its cache is cold.

The history only explains. No block depends on it, so a missing or damaged file costs nothing but the
explanation.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from pydantic import TypeAdapter, ValidationError

from controlplane.base.backoff import Deadline
from controlplane.base.files import write_atomically
from controlplane.base.logging import get_logger
from controlplane.base.tasks import run_periodically
from controlplane.model.fingerprints import MAX_PER_NAMESPACE, ModelUse, latest_uses
from dataplane._native import NamespaceTable
from dataplane.fingerprints import PrefillCost, Settings, parse_engines

log = get_logger("dataplane")

HISTORY_FILE = "engines.json"
_POLL_SECONDS = 0.5
_SAVE_SECONDS = 60.0
_MAX_ENGINES = 256
# Each update of the weights is a new fingerprint. Without this limit, training would displace other models.
_MAX_PER_MODEL = 4


@dataclass(frozen=True, slots=True)
class _Engine(ModelUse):
    """An entry of the history. `generation` is the namespace's generation at the engine's last use."""

    generation: str
    parts: dict[str, str]
    settings: Settings
    prefill: PrefillCost | None

    @property
    def key(self) -> object:
        return self.namespace, self.model, *self.parts.items()


@dataclass(frozen=True, slots=True)
class _Saved:
    version: Literal[1]
    engines: list[_Engine]


_SAVED = TypeAdapter(_Saved)


class EngineHistory:
    """Follows the clients' announcements, and keeps the replies to their requests for the history current."""

    def __init__(self, namespaces: NamespaceTable, state_dir: Path) -> None:
        self._namespaces = namespaces
        self._file = state_dir / HISTORY_FILE
        self._engines = self._load()
        self._saved = self._engines
        self._running: set[object] = set()
        self._next_save = Deadline(_SAVE_SECONDS)
        self._published: object = None

    def model_uses(self) -> list[ModelUse]:
        return latest_uses(ModelUse(each.namespace, each.model, each.last_used) for each in self._engines)

    async def run(self) -> None:
        """Follow the announcements until cancelled."""
        try:
            await run_periodically(self._update, _POLL_SECONDS)
        finally:
            self._collect()
            self._save()

    async def _update(self) -> None:
        known = {engine.key for engine in self._engines}
        was_running = self._running
        self._collect()
        self._publish()
        has_news = self._running != was_running or known != {engine.key for engine in self._engines}
        if has_news or self._next_save.expired:
            self._next_save = Deadline(_SAVE_SECONDS)
            await asyncio.to_thread(self._save)

    def _collect(self) -> None:
        connected = [(each.name, text) for each in self._namespaces.status() for text in each.announcements]
        running = list(self._storing_engines(connected))
        departed = list(self._storing_engines(reversed(self._namespaces.take_departed())))
        self._running = {engine.key for engine in running}
        if running or departed:
            self._engines = _most_recent([*running, *departed, *self._engines])

    def _storing_engines(self, announcements: Iterable[tuple[str, bytes]]) -> Iterator[_Engine]:
        now = time.time()
        for namespace, text in announcements:
            generation = self._namespaces.generation(namespace)
            for model, parts, state in parse_engines(text):
                if state.has_stored:
                    digests = dict(part.split("=") for part in parts.split())
                    yield _Engine(namespace, model, now, generation, digests, state.settings, state.prefill)

    def _publish(self) -> None:
        # The blocks of an earlier generation were cleared, so their engines explain nothing.
        current = [
            each for each in self._engines if each.generation == self._namespaces.generation(each.namespace)
        ]
        histories = defaultdict(list)
        for engine in current:
            entry = {"parts": engine.parts, "settings": engine.settings, "prefill": engine.prefill}
            histories[engine.namespace].append(entry | {"is_running": engine.key in self._running})
        if histories != self._published:
            self._published = histories
            self._namespaces.set_histories({name: json.dumps(entries) for name, entries in histories.items()})

    def _load(self) -> list[_Engine]:
        try:
            return _SAVED.validate_json(self._file.read_bytes()).engines
        except FileNotFoundError:
            return []
        except (OSError, ValidationError) as error:
            log.warning("The history of engines starts anew", file=str(self._file), error=f"{error!s:.200}")
            return []

    def _save(self) -> None:
        engines = self._engines
        if engines is self._saved:
            return
        try:
            write_atomically(self._file, _SAVED.dump_json(_Saved(1, engines)), 0o600, durable=False)
        except OSError as error:
            log.warning("The history of engines was not saved", error=str(error))
        else:
            self._saved = engines


def _most_recent(engines: Iterable[_Engine]) -> list[_Engine]:
    """Keep the first of equal engines, within the limits. The latest engine must come first."""
    kept: dict[object, _Engine] = {}
    in_namespace: Counter[str] = Counter()
    of_model: Counter[tuple[str, str]] = Counter()
    for engine in engines:
        model = (engine.namespace, engine.model)
        has_room = in_namespace[engine.namespace] < MAX_PER_NAMESPACE and of_model[model] < _MAX_PER_MODEL
        if has_room and engine.key not in kept:
            kept[engine.key] = engine
            in_namespace[engine.namespace] += 1
            of_model[model] += 1
    return list(kept.values())[:_MAX_ENGINES]
