"""Tracks the restore state of every request in a vLLM engine, for decisions that depend on other requests.

    with a hit:     SEARCHING -> QUEUED -> LOADING -> READY -> COMPUTING
    without a hit:  SEARCHING -> READY -> COMPUTING

This module does no I/O and reads no clock. Positions are in tokens, sizes in bytes per worker, and times in
seconds on the clock of `Rate.measured_at`. See docs/design/overload.md.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Mapping, Set
from dataclasses import dataclass, field
from itertools import takewhile
from typing import NamedTuple

from akv_client.restore.prefill_cost import PrefillCost
from akv_client.restore.rule import SHORT_WAIT, EngineLoad, Verdict, needs_decision
from akv_client.transfer.card_queue import OVERTAKE_RATIO, bytes_until_done
from akv_client.transfer.rate import Rate

# `is_due` lets a queued load start when its card has at most this much work ahead of the load. Loads can
# start only between steps, so the card needs enough work to stay busy during a prefill step.
_LEAD_SECONDS = 0.5
# The maximum time for which `hold_prefill` delays a prefill in favor of an older request.
_MAX_HOLD_SECONDS = 1.5


class State(enum.Enum):
    """The stages of a request."""

    SEARCHING = enum.auto()  # Waiting for the result of the lookup.
    QUEUED = enum.auto()  # Has a hit, and is waiting for earlier loads from the card or for device blocks.
    LOADING = enum.auto()  # The workers are reading the hit from the card.
    READY = enum.auto()  # Waiting for vLLM to schedule the request.
    COMPUTING = enum.auto()  # Running prefill or decode on the GPU.


class CardHit(NamedTuple):
    """The part of a prompt that a request loads from one card.

    Attributes:
        span: The token positions to restore.
        is_divisible: True if vLLM can use the prefix that has already arrived when the load is cancelled.
    """

    card: int
    size: int
    span: range
    is_divisible: bool


@dataclass
class _Restore:
    """The planner's state for one request.

    Attributes:
        prefill: The positions that are neither computed nor expected from a cache.
        is_forced: True if the hit is loaded even when recomputing would be faster. This applies to
            verification requests, and with the option `always_load`.
        parts: The parts of the hit that have not been loaded, in the order of reading. A hit has two parts if
            it continues on a peer. Empty unless the request is QUEUED or LOADING.
        remaining: The bytes of the first of `parts` that have not been loaded yet.
        accepted: By card, the throughput at the last decision to load from that card.
        held_since: The time at which `hold_prefill` first delayed this request.
    """

    prefill: range
    is_forced: bool
    state: State = State.SEARCHING
    parts: tuple[CardHit, ...] = ()
    remaining: int = 0
    accepted: dict[int, Rate] = field(default_factory=dict)
    held_since: float | None = None

    def remaining_on(self, card: int) -> int:
        """Return the bytes that the request has yet to load from a card."""
        if self.parts[0].card == card:
            return self.remaining
        return self.parts[-1].size if self.parts[-1].card == card else 0

    def at_stake(self, part: CardHit) -> range:
        """Return the additional positions that the request would compute if `part` were cancelled now."""
        arrived = len(part.span) * (part.size - self.remaining_on(part.card)) // part.size
        usable = arrived if part.is_divisible else 0
        return range(part.span.start + usable, self.parts[-1].span.stop)

    def resume_at(self, position: int) -> None:
        """Start the prefill at `position`, but always include the last token, which vLLM must compute."""
        self.prefill = range(min(position, self.prefill.stop - 1), self.prefill.stop)


class RestorePlanner:
    """Tracks an engine's requests by id, in order of arrival. Not thread-safe.

    Attributes:
        cost: The estimator of the engine's prefill time.
        rates: The read throughput by card id. A card has no entry until loads have saturated it.
    """

    def __init__(self) -> None:
        self.cost = PrefillCost()
        self.rates: Mapping[int, Rate] = {}
        self._restores: dict[str, _Restore] = {}
        # The first of each request's `parts`, in the order in which the hits will be read.
        self._hits: dict[str, CardHit] = {}

    def state(self, request: str) -> State:
        return self._restores[request].state

    def prefill(self, request: str) -> range:
        """Return the positions that a request is expected to compute."""
        return self._restores[request].prefill

    def is_in_local_prefix(self, request: str) -> bool:
        """Return True if a request's hit continues on a peer, and its local prefix has not arrived yet."""
        return len(self._restores[request].parts) > 1

    # Transitions

    def add(self, request: str, tokens: int, *, is_forced: bool) -> None:
        """Put a request of length `tokens` in the SEARCHING state, and discard any earlier state for it."""
        self._restores[request] = _Restore(range(tokens), is_forced)
        self._hits.pop(request, None)

    def remove(self, request: str) -> None:
        del self._restores[request]
        self._hits.pop(request, None)

    def queue(self, request: str, *parts: CardHit) -> None:
        """Move a request to QUEUED. A repeated call updates the hit, but keeps a decision to load it."""
        restore = self._restores[request]
        restore.state = State.QUEUED
        restore.parts = parts
        restore.remaining = parts[0].size
        restore.resume_at(parts[-1].span.stop)
        self._hits[request] = parts[0]

    def start_load(self, request: str, *parts: CardHit) -> None:
        """Move a request to LOADING, when its load job has been created."""
        self._hits.pop(request, None)
        self.queue(request, *parts)
        self._restores[request].state = State.LOADING

    def record_progress(self, request: str, remaining: int) -> None:
        """Record the bytes of all parts that have not been loaded yet."""
        restore = self._restores[request]
        if self.is_in_local_prefix(request) and remaining <= restore.parts[-1].size:
            self.start_load(request, restore.parts[-1])
        restore.remaining = remaining - sum(part.size for part in restore.parts[1:])

    def make_ready(self, request: str, position: int) -> None:
        """Move a request to READY: it loads nothing more from the cards, and computes from `position`."""
        restore = self._restores[request]
        restore.state = State.READY
        restore.parts = ()
        restore.accepted.clear()
        restore.resume_at(position)
        self._hits.pop(request, None)

    def cancel_load(self, request: str) -> None:
        """Move a QUEUED or LOADING request to READY, and add the unrestored tokens to its prefill."""
        self.make_ready(request, self._restores[request].at_stake(self._hits[request]).start)

    def record_step(self, request: str, prefill: range) -> None:
        """Move a scheduled request to COMPUTING. `prefill` is the range that remains after this step."""
        self.make_ready(request, prefill.start)
        self._restores[request].state = State.COMPUTING
        self._restores[request].prefill = prefill

    # Decisions

    def evaluate(self, request: str, now: float, part: CardHit | None = None) -> Verdict | None:
        """Decide whether a request's hit is loaded or recomputed, by `akv_client.restore.rule`.

        Args:
            request: A QUEUED or LOADING request.
            now: The current time.
            part: The part of the hit to evaluate. The default is the first part that has not been loaded.

        Returns:
            The verdict, or None if no decision is needed now, in which case the load proceeds.
        """
        restore = self._restores[request]
        part = part or self._hits[request]
        card = part.card
        rate = self.rates.get(card)
        if restore.is_forced or rate is None or not needs_decision(rate, restore.accepted.get(card), now):
            return None
        known = [other for other in self._restores.values() if other.state is not State.SEARCHING]
        load = EngineLoad(
            waiting_prefill=sum(self.cost.seconds(other.prefill) for other in known if other is not restore),
            running_requests=sum(other.state is State.COMPUTING for other in known),
        )
        recompute = self.cost.seconds(restore.at_stake(part))
        total_bytes = self._bytes_until_done(request, card)
        verdict = Verdict(rate, restore.remaining_on(card), total_bytes, recompute, load)
        if verdict.loads:
            restore.accepted[card] = rate
        else:  # The local prefix alone is worth less than the whole hit, so it needs a new decision.
            restore.accepted.clear()
        return verdict

    def is_due(self, request: str) -> bool:
        """Return True if the loads ahead of a QUEUED request should complete within `_LEAD_SECONDS`."""
        hit = self._hits[request]
        on_card = (self._restores[name] for name, other in self._hits.items() if other.card == hit.card)
        loading = (other.remaining for other in on_card if other.state is State.LOADING)
        ahead = sum(remaining for remaining in loading if remaining < hit.size * OVERTAKE_RATIO)
        return ahead <= self._likely_rate(hit) * _LEAD_SECONDS

    def hold_prefill(
        self, request: str, reached: Set[str], now: float, *, is_behind_held: bool = False
    ) -> bool:
        """Return True if a long prefill should be delayed because an older request is almost ready to run.

        If the prefill started first, the older request would have to wait until the whole prefill completed.

        Args:
            request: A READY request without a hit.
            reached: The requests that the engine has tried to schedule in this step.
            now: The current time.
            is_behind_held: True if another prefill has been delayed in this step.
        """
        restore = self._restores[request]
        if restore.held_since is not None and now - restore.held_since >= _MAX_HOLD_SECONDS:
            return False
        # A prefill that was held in this step is itself almost ready, which saves a search per request.
        if not is_behind_held and not self._has_almost_ready_before(request, reached):
            return False
        if restore.held_since is None:
            restore.held_since = now
        return True

    def _has_almost_ready_before(self, request: str, reached: Set[str]) -> bool:
        older = set(takewhile(lambda name: name != request, self._restores))
        if any(self.state(name) in (State.SEARCHING, State.READY) for name in older & reached):
            return True
        loads: dict[int, list[str]] = defaultdict(list)
        for name, hit in self._hits.items():
            if name in older and self.state(name) is State.LOADING:
                loads[hit.card].append(name)
        # On each card, either the oldest load or the shortest load completes next.
        oldest = [names[0] for names in loads.values()]
        shortest = [min(names, key=lambda name: self._restores[name].remaining) for names in loads.values()]
        return any(map(self._is_almost_loaded, oldest + shortest))

    def _is_almost_loaded(self, request: str) -> bool:
        return all(
            self._bytes_until_done(request, part.card) <= self._likely_rate(part) * SHORT_WAIT
            for part in self._restores[request].parts
        )

    def _likely_rate(self, hit: CardHit) -> float:
        """Return the card's throughput in bytes/s. If unmeasured, assume loading is as fast as prefill."""
        rate = self.rates.get(hit.card)
        return rate.bytes_per_second if rate else hit.size / self.cost.seconds(hit.span)

    def _bytes_until_done(self, request: str, card: int) -> int:
        in_order = sorted(self._hits, key=lambda name: self.state(name) is State.QUEUED)
        ahead = takewhile(lambda name: name != request, in_order)
        remaining = self._restores[request].remaining_on(card)
        return bytes_until_done(remaining, [self._restores[name].remaining_on(card) for name in ahead])
