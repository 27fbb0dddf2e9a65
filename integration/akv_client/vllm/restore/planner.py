"""Owns the records of an engine's requests, and makes the decisions that depend on the cards' queues.

This module does no I/O and reads no clock. Positions are in tokens, sizes are as in `CardHit`, and times are
in seconds on the clock of `Rate.measured_at`. See docs/internals/architecture.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Set
from itertools import takewhile

from akv_client.restore.prefill_cost import PrefillCost
from akv_client.restore.rule import SHORT_WAIT, EngineLoad, Verdict, needs_decision
from akv_client.transfer.card_queue import OVERTAKE_RATIO, bytes_until_done
from akv_client.transfer.rate import Rate
from akv_client.values import MEMORY_CARD
from akv_client.vllm.restore.record import CardHit, Record, Search, State

# `is_due` lets a queued load start when its card has at most this much work ahead of the load. Loads can
# start only between steps, so the card needs enough work to stay busy during a prefill step.
_LEAD_SECONDS = 0.5
# The maximum time for which `hold_prefill` delays a prefill in favor of an older request.
_MAX_HOLD_SECONDS = 1.5


class RestorePlanner:
    """Moves an engine's requests from one `State` to the next. Not thread-safe.

    Attributes:
        records: The record of each unfinished request by its id, in order of arrival.
        cost: The estimator of the engine's prefill time.
        rates: The read throughput by card id. A card has no entry until loads have saturated it.
    """

    def __init__(self) -> None:
        self.records: dict[str, Record] = {}
        self.cost = PrefillCost()
        self.rates: Mapping[int, Rate] = {}
        # The QUEUED and LOADING requests, in the order in which their hits will be read.
        self._hits: dict[Record, None] = {}

    # Transitions

    def restart(self, record: Record) -> None:
        """Move a new or preempted request to SEARCHING, and discard its earlier search."""
        self.records[record.request.request_id] = record
        self.make_ready(record, 0)
        record.state = State.SEARCHING
        record.search = Search()
        record.prefill = range(record.request.num_tokens)
        record.held_since = None

    def remove(self, record: Record) -> None:
        del self.records[record.request.request_id]
        self._hits.pop(record, None)

    def queue(self, record: Record, *parts: CardHit) -> None:
        """Move a request to QUEUED. A repeated call updates the hit, but keeps a decision to load it."""
        record.state = State.QUEUED
        record.parts = parts
        record.remaining = parts[0].size
        record.resume_at(parts[-1].span.stop)
        self._hits[record] = None

    def start_load(self, record: Record, *parts: CardHit) -> None:
        """Move a request to LOADING, when its load job has been created."""
        self._hits.pop(record, None)
        self.queue(record, *parts)
        record.state = State.LOADING

    def record_progress(self, record: Record, remaining: int) -> None:
        """Record the bytes of all parts that have not been loaded yet."""
        while record.has_later_parts and remaining <= sum(part.size for part in record.parts[1:]):
            self.start_load(record, *record.parts[1:])
        record.remaining = remaining - sum(part.size for part in record.parts[1:])

    def make_ready(self, record: Record, position: int) -> None:
        """Move a request to READY: it loads nothing more from the cards, and computes from `position`."""
        record.state = State.READY
        record.parts = ()
        record.accepted.clear()
        record.resume_at(position)
        self._hits.pop(record, None)

    def cancel_load(self, record: Record) -> None:
        """Move a QUEUED or LOADING request to READY, and add the unrestored tokens to its prefill."""
        self.make_ready(record, record.at_stake(record.parts[0]).start)

    def record_step(self, record: Record, prefill: range) -> None:
        """Move a scheduled request to COMPUTING. `prefill` is the range that remains after this step."""
        self.make_ready(record, prefill.start)
        record.state = State.COMPUTING
        record.prefill = prefill

    # Decisions

    def evaluate(self, record: Record, now: float, part: CardHit | None = None) -> Verdict | None:
        """Decide whether a request's hit is loaded or recomputed, by `akv_client.restore.rule`.

        Args:
            record: A QUEUED or LOADING request.
            now: The current time.
            part: The part of the hit to evaluate. The default is the first part that has not been loaded.

        Returns:
            The verdict, or None if no decision is needed now, in which case the load proceeds.
        """
        part = part or record.parts[0]
        card = part.card
        rate = self.rates.get(card)
        if record.is_forced or rate is None or not needs_decision(rate, record.accepted.get(card), now):
            return None
        recompute = self.cost.seconds(record.at_stake(part))
        total_bytes = self._bytes_until_done(record, card)
        verdict = Verdict(rate, record.remaining_on(card), total_bytes, recompute, self._other_work(record))
        if verdict.loads:
            record.accepted[card] = rate
        else:  # The nearer parts alone are worth less than the whole hit, so they need a new decision.
            record.accepted.clear()
        if not record.search.has_given_up:
            record.search.verdict = verdict
        return verdict

    def _other_work(self, record: Record) -> EngineLoad:
        known = [other for other in self.records.values() if other.state is not State.SEARCHING]
        return EngineLoad(
            waiting_prefill=sum(self.cost.seconds(other.prefill) for other in known if other is not record),
            running_requests=sum(other.state is State.COMPUTING for other in known),
        )

    def is_due(self, record: Record) -> bool:
        """Return True if the loads ahead of a QUEUED request should complete within `_LEAD_SECONDS`."""
        # A part in memory arrives at once, and the request would then hold blocks while it waits for a card.
        hit = next((part for part in record.parts if part.card != MEMORY_CARD), record.parts[0])
        loading = (other for other in self._hits if other.state is State.LOADING)
        sizes = (other.remaining_on(hit.card) for other in loading if other.priority <= record.priority)
        ahead = sum(size for size in sizes if size < hit.size * OVERTAKE_RATIO)
        return ahead <= self._likely_rate(hit) * _LEAD_SECONDS

    def hold_prefill(
        self, record: Record, reached: Set[Record], now: float, *, is_behind_held: bool = False
    ) -> bool:
        """Return True if a long prefill should be delayed because an older request is almost ready to run.

        If the prefill started first, the older request would have to wait until the whole prefill completed.

        Args:
            record: A READY request without a hit.
            reached: The requests that the engine has tried to schedule in this step.
            now: The current time.
            is_behind_held: True if another prefill has been delayed in this step.
        """
        if record.held_since is not None and now - record.held_since >= _MAX_HOLD_SECONDS:
            return False
        # A prefill that was held in this step is itself almost ready, which saves a search per request.
        if not is_behind_held and not self._has_almost_ready_before(record, reached):
            return False
        if record.held_since is None:
            record.held_since = now
        return True

    def _has_almost_ready_before(self, record: Record, reached: Set[Record]) -> bool:
        earlier = takewhile(lambda other: other is not record, self.records.values())
        older = {other for other in earlier if other.priority <= record.priority}
        if any(other.state in (State.SEARCHING, State.READY) for other in older & reached):
            return True
        loads: dict[int, list[Record]] = defaultdict(list)
        for other in self._hits:
            if other in older and other.state is State.LOADING:
                loads[other.parts[0].card].append(other)
        # On each card, either the oldest load or the shortest load completes next.
        oldest = [on_card[0] for on_card in loads.values()]
        shortest = [min(on_card, key=lambda other: other.remaining) for on_card in loads.values()]
        return any(map(self._is_almost_loaded, oldest + shortest))

    def _is_almost_loaded(self, record: Record) -> bool:
        return all(
            self._bytes_until_done(record, part.card) <= self._likely_rate(part) * SHORT_WAIT
            for part in record.parts
        )

    def _likely_rate(self, hit: CardHit) -> float:
        """Return the card's throughput in bytes/s. If unmeasured, assume loading is as fast as prefill."""
        rate = self.rates.get(hit.card)
        return rate.bytes_per_second if rate else hit.size / self.cost.seconds(hit.span)

    def _bytes_until_done(self, record: Record, card: int) -> int:
        in_order = sorted(self._hits, key=lambda other: (other.priority, other.state is State.QUEUED))
        ahead = takewhile(lambda other: other is not record, in_order)
        return bytes_until_done(record.remaining_on(card), [other.remaining_on(card) for other in ahead])
