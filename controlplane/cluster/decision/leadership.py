"""Leader election, and the leader's update of card health.

Leadership is a leased key in etcd, which fences the leader's writes. Followers poll the key, and campaign
when it is absent.
"""

from __future__ import annotations

from dataclasses import replace

from controlplane.cluster.decision.actions import (
    ELECTION_TASK,
    Campaign,
    EventRecord,
    Note,
    Resign,
    UpdateHealth,
)
from controlplane.cluster.decision.cycle import READ_TASK, Cycle
from controlplane.cluster.decision.observation import Failed
from controlplane.cluster.decision.state import Term
from controlplane.cluster.membership.view import ClusterView

DISABLED = "this host is disabled"


def elect(cycle: Cycle, standby: str | None) -> bool:
    """Campaign or resign as needed. Return True if this host may act as the leader now.

    Args:
        cycle: The current decision cycle.
        standby: The reason that this host must not lead, or None.
    """
    state, view, host = cycle.state, cycle.view, cycle.config.host
    number = cycle.observation.term
    standby = standby or (DISABLED if view is not None and _is_disabled(cycle, view) else None)
    if not number:
        state.term = None
        if view is not None and view.leader is None and not standby and cycle.view_includes(ELECTION_TASK):
            cycle.start(Campaign(reason="there is no leader"))
        return False
    if reason := standby or _reason_lost(cycle):
        if cycle.start(Resign(reason=reason)):
            state.term = None
            cycle.warn("leadership lost", reason=reason)
        return False
    if ELECTION_TASK in state.running:
        return False
    if state.term is None or state.term.number != number:
        state.term = Term(number, cycle.now)
        record = EventRecord("leader", host, f"became leader (term {number})")
        cycle.notes.append(Note("leadership won", {"term": number}, record=record))
    return view is not None and view.leader is not None and view.leader.term == number


def _is_disabled(cycle: Cycle, view: ClusterView) -> bool:
    """Return True if this host must not lead because an administrator has removed it.

    A removed host may still lead while no enabled host has a responsive etcd member. Otherwise there would be
    no leader to add a member for the enabled hosts.
    """
    if cycle.config.host in view.enabled_hosts:
        return False
    probes = (cycle.probe(member) for member in view.members if member.name in view.enabled_hosts)
    return any(probe is None or probe.responsive for probe in probes)


def _reason_lost(cycle: Cycle) -> str | None:
    term, view = cycle.state.term, cycle.view
    if cycle.observation.lease_seconds <= 0:
        return "lease expired"
    if term is None or view is None or cycle.view_at < term.won_at:
        return None
    # Check the leader key as well as the lease: a restore from a snapshot keeps the lease but deletes the
    # key.
    return None if view.leader is not None and view.leader.term == term.number else "the leader key is gone"


def update_health(cycle: Cycle, view: ClusterView) -> None:
    """Start the leader's update of card health, once per `cycle_seconds`."""
    term = cycle.state.term
    if term is None or not cycle.view_includes(UpdateHealth.__name__):
        return
    action = UpdateHealth(term.number, view.snapshot, term.health_cycles < cycle.config.warmup_cycles)
    if cycle.start(action, every=cycle.config.cycle_seconds, newer_than=term.won_at):
        cycle.state.term = replace(term, health_cycles=term.health_cycles + 1)


def log_cycle(cycle: Cycle, standby: str | None) -> None:
    """Log a summary line. The leader logs after each health update, and a follower when its role changes."""
    state, view = cycle.state, cycle.view
    health, read = cycle.outcomes.get(UpdateHealth.__name__), cycle.result(READ_TASK)
    if health is not None and isinstance(health.action, UpdateHealth) and state.term is not None:
        leading = "leading (warming up)" if health.action.warming_up else "leading"
        result = f"; aborted: {r.error}" if isinstance(r := health.result, Failed) else f": {r}"
        standing, summary = None, f"{leading}{result}; {state.term.summary}"
    elif standby is not None:
        standing = summary = f"not leading: {standby}"
    elif isinstance(read, Failed):
        # `standing` omits the error, whose text varies during an outage, so the line is logged only once.
        standing, summary = "skipped", f"skipped: {read.error}"
    elif view is None or state.term is not None:
        return
    elif _is_disabled(cycle, view):
        standing = summary = f"not leading: {DISABLED}"
    else:
        standing = summary = f"following {view.leader.name}" if view.leader else "following: no leader yet"
    if standing is None or standing != state.standing:
        cycle.notes.append(Note("cycle", {"summary": summary}))
    state.standing = standing
