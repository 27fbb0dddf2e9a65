"""The leader's changes to the etcd membership, at most one per cycle.

`planner` chooses the change. etcd cannot fence a membership change with a transaction, so the leader takes
two precautions. It plans a second time, from a read and health probes that all started after the first plan,
and proceeds only if both plans agree. It also sends the change only if its lease will outlast the call.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from controlplane.cluster.decision.actions import (
    ChangeMembership,
    ClearJoins,
    EventRecord,
    Note,
    ProbeService,
)
from controlplane.cluster.decision.cycle import Cycle
from controlplane.cluster.decision.observation import Failed
from controlplane.cluster.decision.state import State, Term
from controlplane.cluster.membership.planner import (
    AddLearner,
    Change,
    Hold,
    JoinRequest,
    Promote,
    QuorumView,
    Remove,
    finished_joins,
    plan_step,
)
from controlplane.cluster.membership.view import ClusterView, Probe, member_views
from controlplane.etcd.membership import MEMBER_CALL_SECONDS, Member
from controlplane.model.alarm_names import ClusterAlarm
from controlplane.model.alarms import Alarm

# Minimum remaining time of the leader's lease when a membership change is sent.
CHANGE_LEASE_SECONDS = MEMBER_CALL_SECONDS + 1.0
# A change that is blocked for this long raises an alarm. Shorter delays are a normal part of every join.
BLOCKED_SECONDS = 10.0

_CHANGE_TASK = ChangeMembership.__name__


def plan_membership(cycle: Cycle, view: ClusterView) -> None:
    """Plan a membership change once per cycle interval, or confirm and start a change already planned."""
    term = cycle.state.term
    if term is None:
        return
    since = term.planned_at if term.planned is not None else term.won_at - cycle.config.poll_seconds
    services = [ProbeService(view.api_of(join.host)) for join in view.joins]
    for service in services:
        cycle.start(service, every=cycle.config.poll_seconds, newer_than=since)
    due = term.planned is not None or cycle.reached(term.planned_at + cycle.config.cycle_seconds)
    if not due or cycle.view_at < since or not cycle.view_includes(_CHANGE_TASK):
        return
    probes = {member.id: probe for member in view.members if (probe := cycle.probe(member, since))}
    if len(probes) < len(view.members) or any(cycle.result(s.task, since) is None for s in services):
        return
    if term.planned is None:
        _plan(cycle, view, probes, _count_cycle(cycle, view, probes, term))
    else:
        _confirm(cycle, view, probes, term, term.planned)


def log_change(cycle: Cycle) -> None:
    """Log and record the outcome of a membership change, even if this host is no longer the leader."""
    outcome, term = cycle.outcomes.get(_CHANGE_TASK), cycle.state.term
    if outcome is None or not isinstance(outcome.action, ChangeMembership):
        return
    change, result = outcome.action.change, outcome.result
    done = f"done ({change.reason})" if isinstance(change, Remove) else "done"
    text = f"{_describe(change)} {f'failed: {result.error}' if isinstance(result, Failed) else done}"
    event = "membership step failed" if isinstance(result, Failed) else "membership step done"
    cycle.notes.append(
        Note(event, {"host": change.host, "step": text}, record=EventRecord("membership", change.host, text))
    )
    if term is not None:
        cycle.state.term = replace(term, summary=f"{term.summary}, {text}")


def blocked_alarms(state: State) -> list[Alarm]:
    """Return an alarm if this host is the leader and a needed change has been blocked for too long."""
    term = state.term
    if term is None or term.blocked is None or term.planned_at - term.blocked_since < BLOCKED_SECONDS:
        return []
    remedy = "correct the cause; the leader then retries the change automatically"
    return [Alarm("warning", ClusterAlarm.MEMBERSHIP_BLOCKED, "etcd", term.blocked, remedy)]


def _count_cycle(cycle: Cycle, view: ClusterView, probes: Mapping[int, Probe], term: Term) -> Term:
    """Advance the strikes and timers by one cycle. A leader that is warming up counts no strikes.

    If a member's DNS name does not resolve, its health is unknown, so its strikes and timer are reset.
    """
    members, now = member_views(view.members, probes, view.reports), cycle.now
    strike = int(term.membership_cycles >= cycle.config.warmup_cycles)
    even = sum(not member.learner for member in members) % 2 == 0
    judged = [member for member in members if probes[member.member_id].conclusive]
    return replace(
        term,
        membership_cycles=term.membership_cycles + 1,
        planned_at=now,
        strikes={m.member_id: term.strikes.get(m.member_id, 0) + strike for m in judged if not m.responsive},
        behind_since={
            m.member_id: term.behind_since.get(m.member_id, now) for m in judged if m.learner and not m.ready
        },
        even_since=(now if term.even_since is None else term.even_since) if even else None,
    )


def _plan(cycle: Cycle, view: ClusterView, probes: Mapping[int, Probe], term: Term) -> None:
    quorum = _quorum_view(cycle, view, probes, term)
    if hosts := finished_joins(quorum):
        cycle.start(ClearJoins(term.number, hosts))
    step = plan_step(quorum)
    unresponsive = ", ".join(quorum.host_of(member) for member in quorum.members if not member.responsive)
    summary = f"{len(quorum.voters)} voters, {len(quorum.learners)} learners"
    summary += f", unresponsive: {unresponsive}" if unresponsive else ""
    blocked = step.reason if isinstance(step, Hold) else None
    cycle.state.term = replace(
        term,
        planned=None if isinstance(step, Hold) else step,
        blocked=blocked,
        blocked_since=cycle.now if term.blocked is None else term.blocked_since,
        summary=f"{summary}, {blocked}" if blocked else summary,
    )


def _confirm(
    cycle: Cycle, view: ClusterView, probes: Mapping[int, Probe], term: Term, change: Change
) -> None:
    if plan_step(_quorum_view(cycle, view, probes, term)) != change:
        summary = f"{term.summary}, {_describe(change)} postponed: a fresh check no longer calls for it"
        cycle.state.term = replace(term, planned=None, summary=summary)
        return
    if cycle.observation.lease_seconds < CHANGE_LEASE_SECONDS or not cycle.due(_CHANGE_TASK):
        return
    if isinstance(change, Remove) and change.withdraws_join:
        record = EventRecord("alarm", change.host, f"learner timed out: {change.reason}")
        fields = {"host": change.host, "peer_url": change.peer_url, "reason": change.reason}
        cycle.notes.append(Note("learner timed out", fields, warning=True, record=record))
    reason = f"{_describe(change)}: {change.reason}"
    cycle.start(ChangeMembership(term.number, change, _handover(view, probes, change), reason=reason))
    cycle.state.term = replace(term, planned=None)


def _quorum_view(cycle: Cycle, view: ClusterView, probes: Mapping[int, Probe], term: Term) -> QuorumView:
    """Build the planner's input. Timers are read at the time of the first plan, so that both plans agree."""
    config, now = cycle.config, term.planned_at
    members = tuple(
        replace(
            member,
            strikes=0 if member.responsive else term.strikes.get(member.member_id, 0),
            overdue=not member.ready
            and now - term.behind_since.get(member.member_id, now) >= config.learner_seconds,
        )
        if probes[member.member_id].conclusive
        else member
        for member in member_views(view.members, probes, view.reports)
    )
    joins = tuple(
        JoinRequest(
            j.host, j.peer_url, j.replaces, cycle.result(ProbeService(view.api_of(j.host)).task) is True
        )
        for j in view.joins
    )
    return QuorumView(
        members=members,
        hosts_by_peer_url=view.hosts_by_peer_url,
        enabled_hosts=view.enabled_hosts,
        joins=joins,
        strikes_limit=config.bad_member_strikes,
        leader_host=config.host,
        even_voters_expired=term.even_since is not None
        and now - term.even_since >= config.even_voters_seconds,
        out_of_space=any("NOSPACE" in probe.alarms for probe in probes.values()),
    )


def _handover(view: ClusterView, probes: Mapping[int, Probe], change: Change) -> tuple[Member, Member] | None:
    """Choose a successor if the Raft leader is being removed, so that reads need not wait for an election."""
    status = probes[change.member_id].status if isinstance(change, Remove) else None
    if status is None or status.leader_id != status.member_id:
        return None
    leaving = next(member for member in view.members if member.id == status.member_id)
    voters = (m for m in view.members if m is not leaving and not m.learner and probes[m.id].responsive)
    return next(((leaving, successor) for successor in voters), None)


def _describe(change: Change) -> str:
    verb = {AddLearner: "add", Promote: "promote", Remove: "remove"}[type(change)]
    return f"{verb} of {change.host}"
