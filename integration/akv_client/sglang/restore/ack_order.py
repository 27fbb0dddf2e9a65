"""Lets the ranks of an SGLang engine load several hits at a time, and still acknowledge them in one order.

SGLang reduces each acknowledgement (ack) of a load across its ranks, and pairs them by their order alone. All
ranks start the same loads in the same order, and a load has the same number of acks on each. But a load may
overtake another on one rank only. So the ranks vote, and pass on the acks that all of them have.

Every rank votes for as long as it has an open load, and the same vote closes a load on all of them. No rank
therefore waits for a vote that another will not join. There is no I/O here.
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
    """The number of a load's acks that wait to be passed on, and where it has stopped short."""

    acks: int
    stop: Stop | None


Vote = dict[int, Progress]
"""The open loads, by their position in the order in which they started."""


def merge_votes(votes: Sequence[Vote]) -> Vote:
    """Return what all votes have in common. Merging groups of them first gives the same result."""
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
    """One rank's acks that have not been passed on. Not thread-safe."""

    def __init__(self) -> None:
        self._numbers = count()
        self._open: dict[_Load, _OpenLoad[_Ack]] = {}

    @property
    def has_open_loads(self) -> bool:
        """True while this rank must go on voting."""
        return bool(self._open)

    @property
    def has_acks(self) -> bool:
        """True if a vote could pass on an ack."""
        return any(load.acks for load in self._open.values())

    def open(self, load: _Load) -> None:
        """Add a load. All ranks must add the same ones in the same order."""
        self._open[load] = _OpenLoad(next(self._numbers))

    def add(self, load: _Load, ack: _Ack, stop: Stop | None, *, is_last: bool) -> None:
        """Add a load's next ack, and the point at which it has stopped short, if it has."""
        entry = self._open[load]
        entry.acks.append(ack)
        entry.has_last_ack = is_last
        entry.stop = stop

    def vote(self) -> Vote:
        """Return this rank's vote."""
        return {load.number: Progress(len(load.acks), load.stop) for load in self._open.values()}

    def apply(self, merged: Vote) -> tuple[list[_Ack], dict[_Load, Stop]]:
        """Take the result of `merge_votes` for all ranks.

        Returns:
            The acks to pass on, in the same order on every rank, and the loads that some rank has stopped.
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
