"""Reports an engine's prompt tokens by source, the prefill that akv saved, and the engine's state."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from typing import Any

from akv_client._protocol.wire import printable_name
from akv_client.client import Client
from akv_client.restore.prefill_cost import PrefillCost
from akv_client.transfer.gateway import client_of
from akv_client.usage.changes import Change, find_changes
from akv_client.usage.repeats import Repeats
from akv_client.values import TokenSource

_HISTORY_SECONDS = 2.0
# After this many prompts, an engine has filled the cache anew, and an earlier engine no longer matters.
_MAX_COLD_PROMPTS = 1000


@dataclass(frozen=True)
class Engine:
    """The properties of an engine that do not change while it runs.

    Attributes:
        model: The name under which the model is served.
        settings: The values of the settings that `changes.py` lists.
        kv_bytes: The size of the engine's own KV caches on this node, as akv would store them.
        min_tokens: The length of the shortest prompt that akv can restore.
        stores: False if the engine's role rules out stores.
    """

    model: str
    settings: Mapping[str, object]
    kv_bytes: int
    min_tokens: int
    stores: bool = True


@dataclass(frozen=True)
class Prompt:
    """The way in which an engine got the KV of one prompt.

    Attributes:
        tokens: The prompt's length.
        cached: The number of tokens that the engine did not compute.
        restored: The positions among those tokens that akv restored.
        memory_end: The position up to which the load read only the memory tier.
        own_end: The position up to which the load read only the memory tier and the gateway's own cards.
        prefix: Identifies the start of the prompt. None if the request bypasses akv.
        tenant: The tenant for which the tokens count, if any.
    """

    tokens: int
    cached: int
    restored: range
    memory_end: int
    own_end: int
    prefix: Hashable | None
    tenant: str | None = None

    def by_source(self) -> dict[TokenSource, int]:
        start, stop = self.restored.start, self.restored.stop
        from_memory = len(range(start, min(self.memory_end, stop)))
        from_server = len(range(start, min(max(self.memory_end, self.own_end), stop)))
        return {
            TokenSource.ENGINE: self.cached - len(self.restored),
            TokenSource.MEMORY: from_memory,
            TokenSource.OWN_CARD: from_server - from_memory,
            TokenSource.OTHER_CARD: len(self.restored) - from_server,
            TokenSource.COMPUTED: self.tokens - self.cached,
        }


@dataclass
class _Saving:
    """Restored tokens whose prefill time has not been reported, and the sum of their positions."""

    tokens: int = 0
    positions: float = 0.0


class Meter:
    """Reports for one engine. Use only on the scheduler's thread, and on only one of the engine's ranks.

    Args:
        client: The connection to the gateway.
        cost: The engine's measured prefill time.
        logger: A logger whose lines reach the engine's log.
    """

    def __init__(self, client: Client, cost: PrefillCost, logger: logging.Logger) -> None:
        self._client = client
        self._cost = cost
        self._logger = logger
        self._engine: Engine | None = None
        self._parts: Mapping[str, str] = {}
        self._settings: dict[str, str] = {}
        self._announced: dict[str, object] = {}
        self._repeats = Repeats()
        self._prompts = 0
        self._has_stored = False
        self._history: list[dict[str, Any]] = []
        self._changes: list[Change] = []
        # An engine that restores all of its prompts never measures its prefill, so an earlier run's
        # measurement stands in. Without one, the restored tokens are added up until there is a measurement.
        self._earlier_cost: tuple[float, float] | None = None
        self._unpriced: dict[str | None, _Saving] = defaultdict(_Saving)  # By tenant.
        self._has_news = False
        self._flushed_cost: tuple[float, float] | None = None

    def announce(self, engine: Engine, parts: Mapping[str, str]) -> None:
        """Publish the engine's fingerprint. The first call waits briefly for the gateway's history.

        `parts` lacks the part "weights" while they are unknown. The engine is compared with the history at
        once, and again when its weights first become known.
        """
        if self._engine is None:
            self._history = self._client.engine_history(timeout=_HISTORY_SECONDS)
        self._engine = engine
        self._parts = parts
        self._settings = {name: _setting_text(value) for name, value in engine.settings.items()}
        self._has_stored = False
        self._announced = {}
        self._has_news = True
        if self._history:
            self._compare_with_history()
        if "weights" in parts:
            self._history = []  # A later update of the weights is no restart.
        self.flush()

    def _compare_with_history(self) -> None:
        costs = (earlier["prefill"] for earlier in self._history if earlier["parts"] == self._parts)
        self._earlier_cost = next(costs, None)
        logged = self._changes
        self._changes = find_changes(self._parts, self._settings, self._history)
        if self._changes and self._changes != logged:
            self._logger.warning(
                "akv: this engine starts with a cold cache, because it differs from the engine that stored "
                "the blocks: %s",
                ", ".join(map(str, self._changes)),
            )

    def count_prompt(self, prompt: Prompt) -> None:
        """Count a prompt once, when the engine counts it. Call `flush` afterwards."""
        client_of(self._client, prompt.tenant).count_prompt_tokens(prompt.by_source())
        self._has_news = True
        self._prompts += 1
        if prompt.restored or self._prompts > _MAX_COLD_PROMPTS:
            self._changes = []
        engine = self._engine
        if engine is None or not engine.stores or not self._client.connected:
            return
        if prompt.tokens < engine.min_tokens:
            self._repeats.add_short()
        elif prompt.prefix is not None:
            self._has_stored = True
            # A prompt's last token is always computed.
            self._repeats.add_long(prompt.prefix, was_cached=prompt.cached >= engine.min_tokens - 1)

    def count_saving(self, restored: range, tenant: str | None = None) -> None:
        """Count the positions that a request loaded instead of computing them. Call `flush` afterwards."""
        self._has_news = True
        if restored:
            self._unpriced[tenant].tokens += len(restored)
            self._unpriced[tenant].positions += len(restored) * (restored.start + restored.stop) / 2

    def flush(self) -> None:
        """Send the time that the counted restores have saved, and the engine's state if it has changed."""
        cost = self._cost.measured or self._earlier_cost
        if not self._has_news and cost == self._flushed_cost:
            return
        self._has_news = False
        self._flushed_cost = cost
        if cost is not None:
            first_token, growth = cost
            for tenant, saving in self._unpriced.items():
                seconds = first_token * saving.tokens + growth * saving.positions
                client_of(self._client, tenant).count_saved_prefill(seconds)
            self._unpriced.clear()
        if self._engine is None:
            return
        state: dict[str, object] = {
            "settings": self._settings,
            "has_stored": self._has_stored,
            # The cost is rounded, so that not every step causes an announcement.
            "prefill": [float(f"{seconds:.2g}") for seconds in cost] if cost else None,
            "kv_bytes": self._engine.kv_bytes,
            "min_tokens": self._engine.min_tokens,
            "short_prompts": self._repeats.short_prompts,
            "unrepeated_prompts": self._repeats.unrepeated_prompts,
            "changes": [change._asdict() for change in self._changes],
        }
        if state != self._announced:
            self._announced = state
            self._client.announce({self._engine.model: self._parts}, state)


def _setting_text(value: object) -> str:
    return "none" if value is None else printable_name(str(value).removeprefix("torch."))
