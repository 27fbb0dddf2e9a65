"""The state of one vLLM request, from its arrival to the end of its prefill. Only `advance` changes it.

    with a host pool:     SEARCHING -> QUEUED -> LOADING -> READY -> COPYING -> READY -> COMPUTING
    with staging buffers: SEARCHING -> QUEUED -> LOADING -> READY -> COMPUTING
    without a hit:        SEARCHING -> READY -> COMPUTING

A hit that is given up returns from QUEUED to SEARCHING, or goes from LOADING through STOPPING to READY. Its
`load_limit` then keeps the next search from finding it again.
"""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass, replace

from akv_client.restore import events
from akv_client.transfer.rate import Rate
from akv_client.values import LoadMiss


class State(enum.Enum):
    """The stages of a request. Each comment names the thing that it waits for."""

    SEARCHING = enum.auto()  # A search, or the lookup that it started.
    BLOCKED = enum.auto()  # Another request's transfer of the same chunks.
    QUEUED = enum.auto()  # Its turn on the card, and room in the pool or on the device.
    LOADING = enum.auto()  # The card.
    STOPPING = enum.auto()  # The reads that were in flight when its hit was given up.
    READY = enum.auto()  # The engine, which has to reach it and find device blocks.
    COPYING = enum.auto()  # The copy from the pool to the device.
    COMPUTING = enum.auto()  # The GPU.


@dataclass(frozen=True)
class Restore:
    """One request. Positions are in tokens, sizes in bytes and times in seconds.

    Attributes:
        prefill: The positions that are neither computed nor expected from a cache.
        is_forced: Its hits are loaded even if recomputing would be faster, so that they can be timed.
        hit: What it reads from a card, while it is QUEUED, LOADING or STOPPING.
        queued_at: The time at which that hit was found.
        remaining: The hit's bytes that have not arrived.
        accepted: The card's rate when the hit was accepted, or None if it has not been judged.
        offer: What the engine was told in this state, so that it need not search again.
        held_since: The time at which its prefill first waited for an older request.
        load_limit: Chunks on the cards that end after this position count as missing.
        miss_reason: The reason for which it computes chunks that a lookup has found.
    """

    prefill: range
    is_forced: bool = False
    state: State = State.SEARCHING
    hit: events.CardHit | None = None
    queued_at: float = 0.0
    remaining: int = 0
    accepted: Rate | None = None
    offer: events.Offered | None = None
    held_since: float | None = None
    load_limit: float = math.inf
    miss_reason: LoadMiss = LoadMiss.UNUSABLE

    @property
    def may_search(self) -> bool:
        """False while a search could only find that the request has to wait for a transfer."""
        return self.state not in (State.BLOCKED, State.LOADING, State.STOPPING)

    @property
    def is_prefill_known(self) -> bool:
        """False while a search may still find the `prefill` in a cache."""
        return self.state not in (State.SEARCHING, State.BLOCKED) or self.load_limit < math.inf

    @property
    def card_hit(self) -> events.CardHit:
        """The `hit` of a request that must have one."""
        assert self.hit is not None
        return self.hit

    @property
    def at_stake(self) -> range:
        """The positions that giving up the hit would add to the prefill. Only a pool keeps what arrived."""
        hit = self.card_hit
        if not hit.pool_chunks:
            return hit.span
        arrived = len(hit.span) * (hit.size - self.remaining) // hit.size
        return hit.span[arrived:]


def advance(restore: Restore, event: events.Event) -> Restore:  # noqa: C901, PLR0911, PLR0912
    """Return the state after an event. One that does not apply to the state is late, and changes nothing."""
    match restore.state, event:
        case _, events.LookupStarted(prefill) if restore.may_search:
            return _enter(restore, State.SEARCHING, prefill)
        case _, events.Blocked(prefill) if restore.may_search:
            return _enter(restore, State.BLOCKED, prefill)
        case _, events.HitFound() if restore.may_search:
            return _queue(restore, event)
        case _, events.NothingToRead(prefill):
            return _enter(restore, State.READY, prefill)
        case State.BLOCKED, events.Unblocked():
            return replace(restore, state=State.SEARCHING)

        case State.QUEUED | State.LOADING, events.Accepted(rate):
            return replace(restore, accepted=rate)
        case State.QUEUED, events.GivenUp(reason):
            searching = _enter(restore, State.SEARCHING, _prefill_from(restore, restore.at_stake.start))
            return replace(searching, load_limit=0, miss_reason=reason)
        case State.QUEUED, events.LoadStarted() | events.Allocated(loads=True):
            return replace(restore, state=State.LOADING, offer=None)

        case State.LOADING | State.STOPPING, events.Progressed(remaining):
            return replace(restore, remaining=remaining)
        case State.LOADING, events.GivenUp(reason):
            prefill = _prefill_from(restore, restore.at_stake.start)
            return replace(restore, state=State.STOPPING, prefill=prefill, miss_reason=reason)
        case State.LOADING | State.STOPPING, events.LoadEnded(cut_at):
            return _end_load(restore, cut_at)

        case State.QUEUED | State.READY, events.Offered():
            return replace(restore, offer=event)
        case State.READY, events.Held(now) if restore.held_since is None:
            return replace(restore, held_since=now)
        case State.READY, events.Allocated(loads=True):
            return _enter(restore, State.COPYING, restore.prefill)
        case State.COPYING, events.Copied():
            return replace(restore, state=State.READY)

        case _, events.Allocated(loads=False):
            return _enter(restore, State.COMPUTING, restore.prefill)
        case _, events.Scheduled(prefill):
            return _enter(restore, State.COMPUTING, prefill)
        case _, events.Preempted(prefill):
            return _enter(restore, State.SEARCHING, prefill)
    return restore


def _enter(restore: Restore, state: State, prefill: range) -> Restore:
    """Enter a state that has no hit."""
    return replace(restore, state=state, prefill=prefill, hit=None, remaining=0, accepted=None, offer=None)


def _queue(restore: Restore, found: events.HitFound) -> Restore:
    """A hit that is found again keeps its age and its verdict."""
    queued_at = restore.queued_at if restore.state is State.QUEUED else found.now
    return replace(
        restore,
        state=State.QUEUED,
        prefill=found.prefill,
        hit=found.hit,
        queued_at=queued_at,
        remaining=found.hit.size,
        offer=None,
    )


def _end_load(restore: Restore, cut_at: int | None) -> Restore:
    span = restore.card_hit.span
    if cut_at is None:
        return _enter(restore, State.READY, _prefill_from(restore, span.stop))
    ready = _enter(restore, State.READY, _prefill_from(restore, max(cut_at, span.start)))
    # A hybrid model gets one more load, of a checkpoint for the prefix that has arrived.
    load_limit = cut_at if restore.load_limit == math.inf else 0
    miss_reason = restore.miss_reason if restore.state is State.STOPPING else LoadMiss.FAILED
    return replace(ready, load_limit=load_limit, miss_reason=miss_reason)


def _prefill_from(restore: Restore, position: int) -> range:
    """The last token is never taken from a cache."""
    return range(min(position, restore.prefill.stop - 1), restore.prefill.stop)
