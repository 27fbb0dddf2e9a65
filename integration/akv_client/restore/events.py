"""The events that move a request through the states of `akv_client.restore.state`.

Positions are in tokens, sizes in bytes and times in seconds. A `prefill` is the part of the prompt that the
GPU is then expected to compute.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from akv_client.transfer.rate import Rate
from akv_client.values import LoadMiss


@dataclass(frozen=True)
class CardHit:
    """The part of a request's hit that has to be read from a card.

    Attributes:
        size: The bytes that one process reads.
        span: The positions whose prefill they save.
        pool_chunks: The room that the hit takes in a host pool, or 0 if it is read straight to the device.
    """

    card: int
    size: int
    span: range
    pool_chunks: int


# A search has ended in one of four ways.


@dataclass(frozen=True)
class LookupStarted:
    """The cards have yet to say which chunks they have."""

    prefill: range


@dataclass(frozen=True)
class Blocked:
    """Another request is moving chunks of the hit."""

    prefill: range


@dataclass(frozen=True)
class HitFound:
    """Chunks of the hit have to be read from a card."""

    prefill: range
    hit: CardHit
    now: float


@dataclass(frozen=True)
class NothingToRead:
    """There is no hit, or all of it is in the host pool."""

    prefill: range


# The planner and the scheduler have decided.


@dataclass(frozen=True)
class Accepted:
    """The hit is worth loading at this rate."""

    rate: Rate


@dataclass(frozen=True)
class GivenUp:
    """No more of the hit is to be read."""

    reason: LoadMiss


@dataclass(frozen=True)
class LoadStarted:
    """The hit has its room in the host pool, and its reads have begun."""


@dataclass(frozen=True)
class Offered:
    """The engine was told what it can load. That stays true while the request waits for device blocks.

    Attributes:
        on_device: The leading tokens that the device had.
        tokens: The tokens after them that can be loaded.
        junction: The position at which the prompt leaves a cached one, or 0.
    """

    on_device: int
    tokens: int
    junction: int


@dataclass(frozen=True)
class Held:
    """The request's prefill waits for an older request."""

    now: float


# The I/O path reports.


@dataclass(frozen=True)
class Progressed:
    """The load has this many bytes left."""

    remaining: int


@dataclass(frozen=True)
class LoadEnded:
    """No read is in flight any more.

    Attributes:
        cut_at: None if everything has arrived. Otherwise the position up to which chunks are usable.
        has_stalled: The card hung or trickled.
    """

    cut_at: int | None
    has_stalled: bool = False


@dataclass(frozen=True)
class Copied:
    """The hit has moved from the host pool to the device."""


@dataclass(frozen=True)
class Unblocked:
    """A transfer that the request may have waited for has ended."""


# The engine reports.


@dataclass(frozen=True)
class Allocated:
    """The request has device blocks. They are for the offered tokens if `loads`, or else for its prefill."""

    loads: bool


@dataclass(frozen=True)
class Scheduled:
    """A step computes some of the prompt."""

    prefill: range


@dataclass(frozen=True)
class Preempted:
    """The request has lost its device blocks."""

    prefill: range


Event: TypeAlias = (
    LookupStarted
    | Blocked
    | HitFound
    | NothingToRead
    | Accepted
    | GivenUp
    | LoadStarted
    | Offered
    | Held
    | Progressed
    | LoadEnded
    | Copied
    | Unblocked
    | Allocated
    | Scheduled
    | Preempted
)
