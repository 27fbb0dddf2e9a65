"""Lets the ranks of an SGLang engine load hits concurrently, yet acknowledge them in the same order.

SGLang all-reduces each acknowledgement (ack) of a load across its ranks, and matches the acks only by their
order. All ranks start the same loads in the same order, and a load has the same number of acks on every rank.
But concurrent loads may progress in a different order on each rank. So the ranks exchange their progress in a
"vote", and forward to SGLang only the acks that every rank has.

A rank keeps voting while it has an open load, and the same vote closes a load on all ranks. So no rank waits
for a vote that another rank will not join. This module does no I/O.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Generic, NamedTuple, TypeVar

from akv_client.sglang.restore.prefetch import Stop

_Load = TypeVar("_Load", bound=Hashable)
_Ack = TypeVar("_Ack")


class Progress(NamedTuple):
    """The number of a load's acks that are not yet forwarded, and its `Stop` if it was aborted."""

    acks: int
    stop: Stop | None


Vote = dict[int, Progress]
"""The progress of each open load, keyed by the load's sequence number."""


def merge_votes(votes: Sequence[Vote]) -> Vote:
    """Return the minimum progress of each load that is in all votes. The merge is associative."""
    merged = {}
    for number in sorted(set(votes[0]).intersection(*votes)):
        stops = [stop for vote in votes if (stop := vote[number].stop)]
        merged[number] = Progress(min(vote[number].acks for vote in votes), min(stops, default=None))
    return merged


@dataclass
class _OpenLoad(Generic[_Ack]):
    number: int
    acks: deque[_Ack] = field(default_factory=deque)
    has_last_ack: bool = False
    stop: Stop | None = None


class AckOrder(Generic[_Load, _Ack]):
    """One rank's acks that are not yet forwarded to SGLang. Not thread-safe."""

    def __init__(self) -> None:
        self._numbers = count()
        self._open: dict[_Load, _OpenLoad[_Ack]] = {}

    @property
    def has_open_loads(self) -> bool:
        """True while this rank must keep voting."""
        return bool(self._open)

    @property
    def has_acks(self) -> bool:
        """True if any ack is waiting to be forwarded."""
        return any(load.acks for load in self._open.values())

    def open(self, load: _Load) -> None:
        """Add a load. All ranks must add the same loads in the same order."""
        self._open[load] = _OpenLoad(next(self._numbers))

    def add(self, load: _Load, ack: _Ack, stop: Stop | None, *, is_last: bool) -> None:
        """Queue a load's next ack. `stop` is None unless some rank has aborted the load."""
        entry = self._open[load]
        entry.acks.append(ack)
        entry.has_last_ack = is_last
        entry.stop = stop

    def vote(self) -> Vote:
        """Return the progress of this rank's open loads, to be merged with that of the other ranks."""
        return {load.number: Progress(len(load.acks), load.stop) for load in self._open.values()}

    def apply(self, merged: Vote) -> tuple[list[_Ack], dict[_Load, Stop]]:
        """Dequeue the acks that every rank has. `merged` is the result of `merge_votes` for all ranks.

        Returns:
            The acks to forward, in the same order on every rank, and the earliest `Stop` of each load that
            some rank has aborted.
        """
        acks: list[_Ack] = []
        stops = {}
        for load, entry in list(self._open.items()):
            progress = merged.get(entry.number, Progress(0, None))
            acks += (entry.acks.popleft() for _ in range(progress.acks))
            if progress.stop:
                stops[load] = progress.stop
            if entry.has_last_ack and not entry.acks:
                del self._open[load]
        return acks, stops
