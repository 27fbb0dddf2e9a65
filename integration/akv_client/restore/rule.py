"""The rule that decides whether a hit on the cards is loaded or recomputed. Times are in seconds.

If the card's throughput has not been measured recently, the hit starts to load, and the load measures the
throughput. Once a measurement exists, a `Verdict` compares the remaining load time with the cost of
recomputing. A hit that was accepted for loading is evaluated again only if its card slows down.

A hit may begin in the gateway's memory tier, continue on the server's own card, and end on a peer. These
*parts* are read one after the other, and each is evaluated with the throughput of its card. The memory tier
counts as a card with a queue of its own. See docs/internals/architecture.md.
"""

from __future__ import annotations

from typing import NamedTuple

from akv_client.transfer.rate import RATE_CHANGE, Rate

SHORT_WAIT = 0.25
"""A load that completes within this time is always accepted, because loading leaves the GPU free."""

# A recompute stalls the running requests, so a load is preferred even if it is somewhat slower. The hit's own
# transfer may take at most this much longer than the recompute plus `waiting_prefill`. Time queued behind
# other hits is not counted: long queues mean overload, when the GPUs can least afford to recompute.
_MAX_EXTRA_SECONDS = 15.0


class EngineLoad(NamedTuple):
    """The engine's work for other requests at the time when a hit is evaluated.

    Attributes:
        waiting_prefill: The seconds of prefill that other requests still need. A load overlaps with that
            prefill, whereas a recompute competes with it for the GPU.
        running_requests: The number of requests that a recompute would stall.
    """

    waiting_prefill: float
    running_requests: int


def needs_decision(rate: Rate, accepted: Rate | None, now: float) -> bool:
    """Return True if a new `Verdict` must decide between loading and recomputing a hit, or False to load.

    Args:
        rate: The latest throughput measurement of the card that stores the hit.
        accepted: The card's throughput at the last decision to load the hit, or None before any decision.
        now: The time, on the clock of `rate.measured_at`.
    """
    if now > rate.expires_at:
        return False
    return accepted is None or rate.bytes_per_second * RATE_CHANGE < accepted.bytes_per_second


class Verdict(NamedTuple):
    """The decision to load or recompute a hit, with the inputs from which it is calculated.

    Attributes:
        rate: The measured throughput of the card that stores the hit.
        own_bytes: The bytes of the hit that have not been loaded yet.
        total_bytes: `own_bytes`, plus the bytes that the card transfers for other hits in the meantime.
        recompute: The seconds of additional prefill if the load is declined.
        load: The engine's other work.
    """

    rate: Rate
    own_bytes: int
    total_bytes: int
    recompute: float
    load: EngineLoad

    @property
    def wait(self) -> float:
        """The estimated time until the load completes."""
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
