"""Holds the state of each of a vLLM engine's requests, and makes the decisions that depend on all of them.

    with a hit:     SEARCHING -> QUEUED -> LOADING -> READY -> COMPUTING
    without a hit:  SEARCHING -> READY -> COMPUTING

There is no I/O and no clock here. Positions are in tokens, sizes in bytes of one worker, and times in seconds
on the clock of the rates' `measured_at`. See docs/design/overload.md.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Set
from dataclasses import dataclass
from itertools import takewhile
from typing import NamedTuple

from akv_client.restore.prefill_cost import PrefillCost
from akv_client.restore.rule import SHORT_WAIT, EngineLoad, Verdict, needs_decision
from akv_client.transfer.card_queue import OVERTAKE_RATIO, bytes_until_done
from akv_client.transfer.rate import Rate

# Loads start between steps, so a card needs enough work to outlast a step of prefill.
_LEAD_SECONDS = 0.5
# The longest that a prefill waits for an older request.
_MAX_HOLD_SECONDS = 1.5


class State(enum.Enum):
    """The stages of a request. Each comment names the thing that it waits for."""

    SEARCHING = enum.auto()  # Its lookup.
    QUEUED = enum.auto()  # Its turn on the card, and device blocks.
    LOADING = enum.auto()  # The card.
    READY = enum.auto()  # The engine, which has to reach it and find device blocks.
    COMPUTING = enum.auto()  # The GPU.


class CardHit(NamedTuple):
    """What a request reads from one card.

    Attributes:
        span: The positions that it restores.
        is_divisible: The engine keeps the beginning of a load that is given up.
    """

    card: int
    size: int
    span: range
    is_divisible: bool


@dataclass
class _Restore:
    """One request.

    Attributes:
        prefill: The positions that are neither computed nor expected from a cache.
        is_forced: Its hits are loaded even if recomputing would be faster, so that they can be timed.
        hit: What it reads from a card, while it is QUEUED or LOADING.
        remaining: The hit's bytes that have not arrived.
        accepted: The card's rate when the hit was accepted, or None if it has not been judged.
        held_since: The time at which its prefill first waited for an older request.
    """

    prefill: range
    is_forced: bool
    state: State = State.SEARCHING
    hit: CardHit | None = None
    remaining: int = 0
    accepted: Rate | None = None
    held_since: float | None = None

    @property
    def at_stake(self) -> range:
        """The positions that giving up the hit would add to the prefill."""
        assert self.hit is not None
        if not self.hit.is_divisible:
            return self.hit.span
        arrived = len(self.hit.span) * (self.hit.size - self.remaining) // self.hit.size
        return self.hit.span[arrived:]

    def resume_at(self, position: int) -> None:
        """The last token is never taken from a cache."""
        self.prefill = range(min(position, self.prefill.stop - 1), self.prefill.stop)


class RestorePlanner:
    """The requests of one engine, by id and oldest first. Not thread-safe.

    Attributes:
        cost: The engine's cost of prefill.
        rates: The read rates by card id. A card has none until it has been the bottleneck.
    """

    def __init__(self) -> None:
        self.cost = PrefillCost()
        self.rates: Mapping[int, Rate] = {}
        self._restores: dict[str, _Restore] = {}
        self._hits: dict[str, CardHit] = {}  # In the order in which their cards serve them.

    def state(self, request: str) -> State:
        return self._restores[request].state

    def prefill(self, request: str) -> range:
        """Return the positions that a request is expected to compute."""
        return self._restores[request].prefill

    # Transitions

    def add(self, request: str, tokens: int, *, is_forced: bool) -> None:
        """Let a request with this many tokens start SEARCHING. One that is known starts anew."""
        self._restores[request] = _Restore(range(tokens), is_forced)
        self._hits.pop(request, None)

    def remove(self, request: str) -> None:
        """Forget a request."""
        del self._restores[request]
        self._hits.pop(request, None)

    def queue(self, request: str, hit: CardHit) -> None:
        """Note the hit that a request would load. One that is found again keeps its verdict."""
        restore = self._restores[request]
        restore.state = State.QUEUED
        restore.hit = hit
        restore.remaining = hit.size
        restore.resume_at(hit.span.stop)
        self._hits[request] = hit

    def start_load(self, request: str, hit: CardHit) -> None:
        """Note that the workers are told to load a hit."""
        self._hits.pop(request, None)
        self.queue(request, hit)
        self._restores[request].state = State.LOADING

    def record_progress(self, request: str, remaining: int) -> None:
        self._restores[request].remaining = remaining

    def make_ready(self, request: str, position: int) -> None:
        """Note that a request reads nothing more from the cards, and will compute from `position`."""
        restore = self._restores[request]
        restore.state = State.READY
        restore.hit = None
        restore.accepted = None
        restore.resume_at(position)
        self._hits.pop(request, None)

    def give_up(self, request: str) -> None:
        """Note that a QUEUED or LOADING request computes what has not arrived."""
        self.make_ready(request, self._restores[request].at_stake.start)

    def record_step(self, request: str, prefill: range) -> None:
        """Note that a request is scheduled, and has `prefill` left after that step."""
        self.make_ready(request, prefill.start)
        self._restores[request].state = State.COMPUTING
        self._restores[request].prefill = prefill

    # Decisions

    def judge(self, request: str, now: float) -> Verdict | None:
        """Apply `akv_client.restore.rule` to a hit. None means that it goes on without a decision."""
        restore = self._restores[request]
        rate = self.rates.get(self._hits[request].card)
        if restore.is_forced or rate is None or not needs_decision(rate, restore.accepted, now):
            return None
        known = [other for other in self._restores.values() if other.state is not State.SEARCHING]
        load = EngineLoad(
            waiting_prefill=sum(self.cost.seconds(other.prefill) for other in known if other is not restore),
            running_requests=sum(other.state is State.COMPUTING for other in known),
        )
        recompute = self.cost.seconds(restore.at_stake)
        restore.accepted = rate
        return Verdict(rate, restore.remaining, self._bytes_until_done(request), recompute, load)

    def is_due(self, request: str) -> bool:
        """Return True if a QUEUED request's turn on its card is near."""
        hit = self._hits[request]
        on_card = (self._restores[name] for name, other in self._hits.items() if other.card == hit.card)
        loading = (other.remaining for other in on_card if other.state is State.LOADING)
        ahead = sum(remaining for remaining in loading if remaining < hit.size * OVERTAKE_RATIO)
        return ahead <= self._likely_rate(hit) * _LEAD_SECONDS

    def hold_prefill(self, request: str, reached: Set[str], now: float) -> bool:
        """Return True if a long prefill should not yet overtake an older request that is almost ready.

        That request would wait for all of the prefill.

        Args:
            request: A READY request without a hit.
            reached: The requests that the engine has tried to schedule in this step.
            now: The current time.
        """
        restore = self._restores[request]
        if restore.held_since is not None and now - restore.held_since >= _MAX_HOLD_SECONDS:
            return False
        older = takewhile(lambda name: name != request, self._restores)
        if not any(self._is_almost_ready(name, name in reached) for name in older):
            return False
        if restore.held_since is None:
            restore.held_since = now
        return True

    def _is_almost_ready(self, request: str, is_reached: bool) -> bool:
        state = self.state(request)
        if state is not State.LOADING:
            return is_reached and state in (State.SEARCHING, State.READY)
        return self._bytes_until_done(request) <= self._likely_rate(self._hits[request]) * SHORT_WAIT

    def _likely_rate(self, hit: CardHit) -> float:
        """Return bytes per second. A card without a rate is taken to be as fast as the GPU."""
        rate = self.rates.get(hit.card)
        return rate.bytes_per_second if rate else hit.size / self.cost.seconds(hit.span)

    def _bytes_until_done(self, request: str) -> int:
        card = self._hits[request].card
        on_card = [name for name, hit in self._hits.items() if hit.card == card]
        on_card.sort(key=lambda name: self.state(name) is State.QUEUED)
        ahead = takewhile(lambda name: name != request, on_card)
        remaining = self._restores[request].remaining
        return bytes_until_done(remaining, [self._restores[name].remaining for name in ahead])
