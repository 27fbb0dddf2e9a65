"""The rule that decides whether a hit on the cards is loaded or recomputed. Times are in seconds.

A hit loads until its card has a rate. It is then judged once: it goes on if its wait is at most `max_wait`.
It is judged again only if its card slows down. See docs/design/overload.md.
"""

from __future__ import annotations

from typing import NamedTuple

from akv_client.transfer.rate import Rate

SHORT_WAIT = 0.25
"""Loading frees the GPU, so this wait is always accepted."""

# Only a load measures a card, so a rate must expire for a slow card to get another chance.
_RATE_LIFETIME = 5.0
# The most that a hit waits for the sake of the running requests.
_MAX_EXTRA_WAIT = 15.0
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


def max_wait(recompute: float, load: EngineLoad) -> float:
    """Return the longest wait for which loading a hit is better than recomputing it.

    Args:
        recompute: The seconds that the GPU would need for the part of the hit that has not arrived.
        load: The engine's other work.
    """
    own_wait = recompute + load.waiting_prefill
    stall_of_others = own_wait * load.running_requests
    return max(SHORT_WAIT, own_wait + min(stall_of_others, _MAX_EXTRA_WAIT))
