"""Flap damping for one card's health, as a pure state machine.

A sick verdict is published immediately. An unknown verdict must persist first, so one missed scrape changes
nothing. A card's first recoveries are published immediately. Each further recovery must last twice as long as
the previous one before it is published, which keeps a flapping card out of service.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from controlplane.cluster.health.verdict import Verdict
from controlplane.model.cards import Health


@dataclass(frozen=True, slots=True)
class DampingLimits:
    """Damping thresholds.

    Attributes:
        unknown_cycles: Cycles that unknown health, or a new reason, must persist.
        immediate_recoveries: Recoveries published without delay.
        recovery_cap: Maximum cycles that a recovery must persist.
        stable_cycles: Cycles of unchanged health that reset the recovery count.
    """

    unknown_cycles: int = 2
    immediate_recoveries: int = 2
    recovery_cap: int = 10
    stable_cycles: int = 30


DEFAULT_LIMITS = DampingLimits()


@dataclass(frozen=True, slots=True)
class DampedHealth:
    """Damping state of one card.

    Attributes:
        published: The verdict after damping.
        last_known: The last published verdict other than unknown.
        observed: The latest raw verdict.
        streak: Consecutive cycles with the observed health.
        cause_streak: Consecutive cycles with the observed health and cause.
        recoveries: Recoveries observed since the card was last stable.
        flapping: True while recoveries are delayed.
    """

    published: Verdict
    last_known: Verdict | None
    observed: Verdict
    streak: int = 1
    cause_streak: int = 1
    recoveries: int = 0
    flapping: bool = False


def first(observed: Verdict, stored: Verdict | None, last_known: Verdict | None) -> DampedHealth:
    """Return the initial state for a card, continuing from the verdicts stored by a previous leader.

    Args:
        observed: This cycle's undamped verdict.
        stored: The verdict in etcd, or None if the card has no health record.
        last_known: The last stored verdict other than unknown, if any.
    """
    start = stored if stored is not None else observed
    if last_known is None and start.health is not Health.UNKNOWN:
        last_known = start
    return step(DampedHealth(start, last_known, observed, streak=0, cause_streak=0), observed)


def step(state: DampedHealth, observed: Verdict, limits: DampingLimits = DEFAULT_LIMITS) -> DampedHealth:
    """Advance the state by one cycle."""
    state = _update_counters(state, observed, limits)
    if observed.health is state.published.health:
        # Publish a new reason only once it persists, so alternating reasons cause no writes.
        settled = state.cause_streak >= limits.unknown_cycles and observed.kind != state.published.kind
        return _publish(state, observed) if settled else state
    return (
        _publish(state, observed)
        if state.streak >= _required_streak(state, observed.health, limits)
        else state
    )


def _update_counters(state: DampedHealth, observed: Verdict, limits: DampingLimits) -> DampedHealth:
    health_changed = observed.health is not state.observed.health
    streak = 1 if health_changed else state.streak + 1
    cause_streak = (
        state.cause_streak + 1 if observed.kind == state.observed.kind and not health_changed else 1
    )
    recoveries = state.recoveries + (
        health_changed and observed.health is Health.HEALTHY and _was_sick(state)
    )
    recoveries = 0 if streak >= limits.stable_cycles else recoveries
    flapping = recoveries > limits.immediate_recoveries
    return replace(
        state,
        observed=observed,
        streak=streak,
        cause_streak=cause_streak,
        recoveries=recoveries,
        flapping=flapping,
    )


def _required_streak(state: DampedHealth, health: Health, limits: DampingLimits) -> int:
    """Return the consecutive cycles needed to publish `health`."""
    if health is Health.UNKNOWN:
        return limits.unknown_cycles
    if health is Health.HEALTHY and _was_sick(state):
        return int(min(limits.recovery_cap, 2 ** max(0, state.recoveries - limits.immediate_recoveries)))
    return 1


def _was_sick(state: DampedHealth) -> bool:
    return state.last_known is not None and state.last_known.health is Health.SICK


def _publish(state: DampedHealth, verdict: Verdict) -> DampedHealth:
    last_known = state.last_known if verdict.health is Health.UNKNOWN else verdict
    return replace(state, published=verdict, last_known=last_known)
