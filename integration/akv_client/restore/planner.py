"""Holds the state of each of a vLLM engine's requests, and makes the decisions that depend on all of them.

Times are in seconds, on the clock of the rates' `measured_at`. See docs/design/overload.md.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from itertools import takewhile

from akv_client.restore.events import Event
from akv_client.restore.prefill_cost import PrefillCost
from akv_client.restore.rule import SHORT_WAIT, EngineLoad, Verdict, needs_decision
from akv_client.restore.state import Restore, State, advance
from akv_client.transfer.card_queue import OVERTAKE_RATIO, bytes_until_done
from akv_client.transfer.rate import Rate

# Loads start between steps, so a card needs enough work to outlast a long step.
_LEAD_SECONDS = 1.0
# The longest that a prefill waits for an older request.
_MAX_HOLD_SECONDS = 1.5


class RestorePlanner:
    """The requests of one engine, by id and oldest first. Not thread-safe.

    Args:
        always_load: Judge no hit, so that all are loaded.

    Attributes:
        cost: The engine's cost of prefill.
    """

    def __init__(self, *, always_load: bool) -> None:
        self.cost = PrefillCost()
        self._always_load = always_load
        self._restores: dict[str, Restore] = {}
        self._hits: dict[str, Restore] = {}  # Those that are QUEUED or LOADING, in the order of their hits.
        self._loading: dict[str, Restore] = {}  # A subset, so that `is_due` is cheap in a long queue.
        self._rates: Mapping[int, Rate] = {}

    @property
    def restores(self) -> Mapping[str, Restore]:
        """All requests."""
        return self._restores

    @property
    def hits(self) -> Mapping[str, Restore]:
        """The requests that are QUEUED or LOADING."""
        return self._hits

    def add(self, request: str, tokens: int, *, is_forced: bool) -> None:
        """Start to follow a request with a prompt of this length. One that is known starts anew."""
        self._restores[request] = Restore(range(tokens), is_forced)
        self._unlist(request)

    def remove(self, request: str) -> None:
        """Forget a request, which need not be known."""
        self._restores.pop(request, None)
        self._unlist(request)

    def apply(self, request: str, event: Event) -> Restore:
        """Advance a known request, and return its new state."""
        restore = advance(self._restores[request], event)
        self._restores[request] = restore
        if restore.state in (State.QUEUED, State.LOADING):
            self._hits[request] = restore
        else:
            self._unlist(request)
        if restore.state is State.LOADING:
            self._loading[request] = restore
        return restore

    def set_rates(self, rates: Mapping[int, Rate]) -> None:
        """Replace the read rates, by card id. A card has none until it has been the bottleneck."""
        self._rates = rates

    def judge(self, request: str, now: float) -> Verdict | None:
        """Apply `akv_client.restore.rule` to one of `hits`. None means that it goes on without a decision."""
        restore = self._hits[request]
        rate = self._rates.get(restore.card_hit.card)
        if self._always_load or restore.is_forced:
            return None
        if rate is None or not needs_decision(rate, restore.accepted, now):
            return None
        others = [other for other in self._restores.values() if other is not restore]
        load = EngineLoad(
            waiting_prefill=sum(
                self.cost.seconds(other.prefill) for other in others if other.is_prefill_known
            ),
            running_requests=sum(other.state is State.COMPUTING for other in others),
        )
        recompute = self.cost.seconds(restore.at_stake)
        return Verdict(rate, restore.remaining, self._bytes_until_done(restore), recompute, load)

    def is_due(self, request: str) -> bool:
        """Return True if a QUEUED request's turn on its card is near. Before that, it should take no room."""
        restore = self._hits[request]
        card = restore.card_hit.card
        loading = (other.remaining for other in self._loading.values() if other.card_hit.card == card)
        ahead = sum(remaining for remaining in loading if remaining < restore.remaining * OVERTAKE_RATIO)
        return ahead <= self._likely_rate(restore) * _LEAD_SECONDS

    def holds_prefill(self, request: str, reached: Set[str], now: float) -> bool:
        """Return True if a long prefill should not yet overtake an older request that is almost ready.

        That request would wait for all of the prefill.

        Args:
            request: A READY request without a hit.
            reached: The requests that the engine has tried to schedule in this step.
            now: The current time.
        """
        held_since = self._restores[request].held_since
        if held_since is not None and now - held_since >= _MAX_HOLD_SECONDS:
            return False
        older = takewhile(lambda name: name != request, self._restores)
        return any(self._is_almost_ready(self._restores[name], name in reached) for name in older)

    def on_card(self, card: int) -> dict[str, Restore]:
        """Return the `hits` on one card."""
        return {name: restore for name, restore in self._hits.items() if restore.card_hit.card == card}

    def _unlist(self, request: str) -> None:
        self._hits.pop(request, None)
        self._loading.pop(request, None)

    def _is_almost_ready(self, restore: Restore, is_reached: bool) -> bool:
        if restore.state is State.LOADING:
            return self._bytes_until_done(restore) <= self._likely_rate(restore) * SHORT_WAIT
        if restore.state in (State.SEARCHING, State.READY):
            return is_reached
        return restore.state is State.COPYING

    def _likely_rate(self, restore: Restore) -> float:
        """Return bytes per second. A card without a rate is taken to be as fast as the GPU."""
        hit = restore.card_hit
        if rate := self._rates.get(hit.card):
            return rate.bytes_per_second
        return hit.size / self.cost.seconds(hit.span)

    def _bytes_until_done(self, restore: Restore) -> int:
        queue = list(self.on_card(restore.card_hit.card).values())
        queue.sort(key=lambda other: other.state is State.QUEUED)
        ahead = takewhile(lambda other: other is not restore, queue)
        return bytes_until_done(restore.remaining, [other.remaining for other in ahead])
