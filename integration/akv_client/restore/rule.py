"""The rule that decides whether a hit on the cards is loaded or recomputed. Times are in seconds.

A hit loads until its card has a rate. It is then judged once: it goes on if its `Verdict` says so.
It is judged again only if its card slows down. See docs/design/overload.md.
"""

from __future__ import annotations

from typing import NamedTuple

from akv_client.transfer.rate import Rate

SHORT_WAIT = 0.25
"""Loading frees the GPU, so this wait is always accepted."""

# Only a load measures a card, so a rate must expire for a slow card to get another chance.
_RATE_LIFETIME = 5.0
# The most by which a hit's own transfer may exceed its cost, for the sake of the running requests. The queue
# ahead of it does not count, because a queue is long when the GPUs are needed most.
_MAX_EXTRA_SECONDS = 15.0
_SLOWDOWN = 2


class EngineLoad(NamedTuple):
    """The work that an engine has besides the hit.

    Attributes:
        waiting_prefill: The seconds of prefill that other requests need, during which a load costs nothing.
        running_requests: The number of requests that a recompute would stall.
    """

    waiting_prefill: float
    running_requests: int


def needs_decision(rate: Rate, accepted: Rate | None, now: float) -> bool:
    """Return True if a hit must be judged now. Otherwise it goes on loading.

    Args:
        rate: The latest measurement of its card.
        accepted: The rate at which the hit was accepted, or None if it has not been judged.
        now: The time, on the clock of `rate.measured_at`.
    """
    if now - rate.measured_at > _RATE_LIFETIME:
        return False
    return accepted is None or rate.bytes_per_second * _SLOWDOWN < accepted.bytes_per_second


class Verdict(NamedTuple):
    """The figures on which a hit is loaded or recomputed.

    Attributes:
        rate: The rate of its card.
        own_bytes: Its bytes that have not arrived.
        total_bytes: Those, and the bytes that the card moves for other hits meanwhile.
        recompute: The seconds that the GPU would need instead.
        load: The engine's other work.
    """

    rate: Rate
    own_bytes: int
    total_bytes: int
    recompute: float
    load: EngineLoad

    @property
    def wait(self) -> float:
        """The time until its load would end."""
        return self.total_bytes / self.rate.bytes_per_second

    @property
    def limit(self) -> float:
        """The longest `wait` for which loading is better than recomputing."""
        cost = self.recompute + self.load.waiting_prefill
        queue_seconds = (self.total_bytes - self.own_bytes) / self.rate.bytes_per_second
        extra = min(cost * self.load.running_requests, queue_seconds + _MAX_EXTRA_SECONDS)
        return max(SHORT_WAIT, cost + extra)

    @property
    def loads(self) -> bool:
        return self.wait <= self.limit

    def __str__(self) -> str:
        return (
            f"{'loads' if self.loads else 'recomputes'} its hit: it would wait {self.wait:.2f} s for a card "
            f"of {self.rate.bytes_per_second / 1e9:.3g} GB/s, and the limit is {self.limit:.2f} s "
            f"(recompute {self.recompute:.2f} s, waiting prefill {self.load.waiting_prefill:.2f} s, "
            f"{self.load.running_requests} running requests)"
        )
