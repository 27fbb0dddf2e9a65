"""Decides whether a peer answers lookups slowly, from the gateway's histograms of its cards. No I/O."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from akv.v1.dataplane_pb2 import CardStatus
from controlplane.health.traffic_history import LATENCY_BOUNDS

# A healthy card answers within a millisecond or two. The value is one of the histogram's bounds.
LATE_SECONDS = 0.025
_FIRST_LATE_BUCKET = LATENCY_BOUNDS.index(LATE_SECONDS) + 1
# The lookups of this many rounds of requests count, which take about half a minute.
_ROUNDS = 10
_MIN_LATE_LOOKUPS = 3


class _Counts(NamedTuple):
    timely: int
    late: int


@dataclass(frozen=True, slots=True)
class LookupHistory:
    """The gateway's cumulative counts of one card's lookups, as of each recent round."""

    rounds: tuple[_Counts, ...] = ()

    def after(self, card: CardStatus) -> LookupHistory:
        """Return the history with the card's present counts."""
        buckets = card.lookup_latency
        counts = _Counts(sum(buckets[:_FIRST_LATE_BUCKET]), sum(buckets[_FIRST_LATE_BUCKET:]))
        # The counts start at 0 when the gateway adds a card, and again when the dataplane restarts.
        is_continued = bool(self.rounds) and sum(counts) >= sum(self.rounds[-1])
        earlier = self.rounds[-_ROUNDS:] if is_continued else (_Counts(0, 0),)
        return LookupHistory((*earlier, counts))

    @property
    def is_slow(self) -> bool:
        """True if most recent lookups took longer than `LATE_SECONDS`."""
        if not self.rounds:
            return False
        late = self.rounds[-1].late - self.rounds[0].late
        timely = self.rounds[-1].timely - self.rounds[0].timely
        return late >= _MIN_LATE_LOOKUPS and late > timely
