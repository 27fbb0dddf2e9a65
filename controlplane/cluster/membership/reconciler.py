"""Apply the planner's membership changes on the leader, at most one per cycle.

etcd cannot fence a membership change with a transaction. The leader therefore records the step in
`/cluster/step`, confirms that the member list is unchanged, and sends the call only if its lease will outlast
it. The lease is checked again right before sending, in case the process was suspended. A new leader clears
any leftover record before it plans.
"""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import Iterable
from dataclasses import replace

from controlplane.base.backoff import Clock
from controlplane.base.logging import get_logger
from controlplane.cluster.etcd.connection import EtcdConnection, probe_member
from controlplane.cluster.events import EventSink
from controlplane.cluster.membership import peer_client
from controlplane.cluster.membership.observer import (
    EvenVotersTimer,
    LearnerTimer,
    StrikeCounter,
    observe,
    quorum_view,
    with_link_problems,
)
from controlplane.cluster.membership.planner import (
    AddLearner,
    Hold,
    Promote,
    QuorumView,
    Remove,
    finished_joins,
    plan_step,
)
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.settings import ClusterSettings
from controlplane.model.alarms import Alarm
from controlplane.model.cards import ClusterSnapshot
from controlplane.store.client import EtcdClient
from controlplane.store.election import Leadership
from controlplane.store.endpoints import canonical_endpoint
from controlplane.store.errors import OutcomeUnknown, RequestRefused, StoreError, StoreUnavailable
from controlplane.store.host_reports import read_reports
from controlplane.store.membership import (
    MEMBER_CALL_SECONDS,
    Member,
    add_learner,
    list_members,
    move_raft_leader,
    promote_member,
    remove_member,
)
from controlplane.store.membership_records import (
    JoinRecord,
    MembershipStep,
    StepAction,
    begin_step,
    clear_join,
    clear_step,
    read_joins,
    read_step,
    write_join,
)

LEASE_MARGIN_SECONDS = 1.0
REMOVAL_PROBES = 2
# Every join waits briefly. A change that is held back for longer than this raises an alarm.
BLOCKED_SECONDS = 10.0

log = get_logger("membership")


class MembershipReconciler:
    """Observes, plans and executes membership changes. Created per term, so strikes start at zero."""

    def __init__(
        self,
        settings: ClusterSettings,
        connection: EtcdConnection,
        events: EventSink,
        host_credentials: HostCredentials,
        clock: Clock = time.monotonic,
    ) -> None:
        self._settings = settings
        self._connection = connection
        self._events = events
        self._credentials = host_credentials
        self._strikes = StrikeCounter()
        self._learners = LearnerTimer(settings.learner_seconds, clock)
        self._even = EvenVotersTimer(settings.even_voters_seconds, clock)
        self._clock = clock
        self._hold_reason: str | None = None
        self._held_since = self._planned_at = clock()

    def alarms(self) -> list[Alarm]:
        if self._hold_reason is None or self._planned_at - self._held_since < BLOCKED_SECONDS:
            return []
        remedy = "correct this; the leader then continues by itself"
        return [Alarm("warning", "membership-blocked", "etcd", self._hold_reason, remedy)]

    async def reconcile(self, leadership: Leadership, snapshot: ClusterSnapshot, warming_up: bool) -> str:
        """Execute at most one step and return a summary for the log. Raises LeadershipLost or StoreError."""
        client = self._connection.client
        await clear_stale_step(client, leadership)
        members = await list_members(client)
        self._connection.update_endpoints(members)
        view = await self._observe(client, snapshot, members, warming_up)
        for host in finished_joins(view):
            await clear_join(client, host, leadership)
        step = plan_step(view)
        self._planned_at = self._clock()
        if self._hold_reason is None:
            self._held_since = self._planned_at
        self._hold_reason = step.reason if isinstance(step, Hold) else None
        state = _summarize(view)
        if isinstance(step, Hold):
            return state + (f", {step.reason}" if step.reason else "")
        if isinstance(step, Remove) and step.withdraws_join:
            await self._withdraw_join(client, leadership, view, step)
        outcome = await execute_step(client, leadership, step, members)
        self._events.record("membership", step.host, outcome)
        return f"{state}, {outcome}"

    async def _observe(
        self, client: EtcdClient, snapshot: ClusterSnapshot, members: list[Member], warming_up: bool
    ) -> QuorumView:
        observed = await observe(client, members, None if warming_up else self._strikes)
        if any(member.learner for member in members):
            observed = with_link_problems(observed, members, await read_reports(client))
        observed = self._learners.update(observed)
        joins = [join for join in await read_joins(client) if not join.refused]
        view = replace(
            quorum_view(snapshot, observed, joins, self._settings.bad_member_strikes),
            leader_host=self._settings.host,
            even_voters_expired=self._even.update(observed),
        )
        if not joins:
            return view
        unreachable = await _unreachable_joiners(self._credentials, snapshot, joins)
        return replace(
            view, joins=tuple(replace(join, alive=join.host not in unreachable) for join in view.joins)
        )

    async def _withdraw_join(
        self, client: EtcdClient, leadership: Leadership, view: QuorumView, step: Remove
    ) -> None:
        """Reject the host's join request before removing its learner, so that other hosts go first."""
        peer_url = next((m.peer_url for m in view.members if m.member_id == step.member_id), "")
        log.warning("learner timed out", host=step.host, peer_url=peer_url, reason=step.reason)
        self._events.record("alarm", step.host, f"learner timed out: {step.reason}")
        await write_join(client, JoinRecord(step.host, peer_url or "unknown", 0, step.reason), leadership)


async def _unreachable_joiners(
    host_credentials: HostCredentials, snapshot: ClusterSnapshot, joins: Iterable[JoinRecord]
) -> set[str]:
    """Return the joining hosts whose service is unreachable and could not start a learner."""
    api = {record.host: record.addresses["api"] for record in snapshot.hosts if "api" in record.addresses}
    hosts = [join.host for join in joins]
    up = await asyncio.gather(
        *(peer_client.is_up(host_credentials, api[host]) for host in hosts if host in api)
    )
    reachable = dict(zip((host for host in hosts if host in api), up, strict=True))
    return {host for host in hosts if not reachable.get(host, False)}


def _summarize(view: QuorumView) -> str:
    unresponsive = [view.host_of(member) for member in view.members if not member.responsive]
    state = f"{len(view.voters)} voters, {len(view.learners)} learners"
    return state + (f", unresponsive: {', '.join(unresponsive)}" if unresponsive else "")


class _LeaseTooShort(Exception):
    """The lease could expire during the membership call."""


Action = AddLearner | Promote | Remove


async def clear_stale_step(client: EtcdClient, leadership: Leadership) -> None:
    """Clear a step record left by a previous leader or a lost response. Raises StoreError."""
    stale = await read_step(client)
    if stale is not None:
        log.warning("membership step cleared", action=stale.action, host=stale.host, reason="outcome unknown")
        await clear_step(client, leadership, stale)


async def execute_step(
    client: EtcdClient, leadership: Leadership, action: Action, members: list[Member]
) -> str:
    """Execute one membership change.

    Args:
        client: The etcd client.
        leadership: Fences the step record.
        action: The change to make.
        members: The member list that the change was planned from.

    Returns:
        The outcome, for the log and the event list.

    Raises:
        LeadershipLost: This host is no longer the leader.
        StoreError: etcd failed outside the membership call itself.
    """
    step = _step_record(action, members)
    if not await begin_step(client, leadership, step):
        return f"{step.action} of {action.host} postponed: another step is in progress"
    reason = await _postpone_reason(client, leadership, action, members)
    if reason:
        await clear_step(client, leadership, step)
        return f"{step.action} of {action.host} postponed: {reason}"
    try:
        await _call_etcd(client, leadership, action, members)
    except _LeaseTooShort:
        await clear_step(client, leadership, step)
        return f"{step.action} of {action.host} cancelled: the leader's lease is too short for the call"
    except OutcomeUnknown as error:
        return f"{step.action} of {action.host} got no response ({error}); the next cycle checks the outcome"
    except (RequestRefused, StoreUnavailable) as error:
        await clear_step(client, leadership, step)
        return f"{step.action} of {action.host} rejected by etcd: {error}"
    return await _finish_step(client, leadership, step, _reason_suffix(action))


async def _finish_step(client: EtcdClient, leadership: Leadership, step: MembershipStep, reason: str) -> str:
    """Report a completed step, even if its record cannot be cleared yet."""
    log.info("membership step done", action=step.action, host=step.host, reason=reason)
    done = f"{step.action} of {step.host} done{reason}"
    try:
        await clear_step(client, leadership, step)
    except (OutcomeUnknown, StoreUnavailable) as error:
        return f"{done}; the next cycle clears its record ({error})"
    return done


def _step_record(action: Action, members: list[Member]) -> MembershipStep:
    ids = tuple(sorted(member.id for member in members))
    step_id = uuid.uuid4().hex
    if isinstance(action, AddLearner):
        return MembershipStep(step_id, "add", action.host, 0, action.peer_url, ids)
    peer_url = next((m.peer_urls[0] for m in members if m.id == action.member_id and m.peer_urls), "unknown")
    kind: StepAction = "promote" if isinstance(action, Promote) else "remove"
    return MembershipStep(step_id, kind, action.host, action.member_id, peer_url, ids)


def _reason_suffix(action: Action) -> str:
    return f" ({action.reason})" if isinstance(action, Remove) else ""


async def _postpone_reason(
    client: EtcdClient, leadership: Leadership, action: Action, members: list[Member]
) -> str | None:
    """Recheck the step's preconditions. Return the reason to postpone it, or None."""
    if await list_members(client) != members:
        return "the members changed after planning"
    if isinstance(action, Remove) and action.only_if_unresponsive:
        member = next(m for m in members if m.id == action.member_id)
        for _ in range(REMOVAL_PROBES):
            if await probe_member(client, member) is not None:
                return "the member is responsive again"
    if not _lease_is_long_enough(leadership):
        return "the leader's lease is too short for the call"
    return None


def _lease_is_long_enough(leadership: Leadership) -> bool:
    return leadership.outlives(MEMBER_CALL_SECONDS + LEASE_MARGIN_SECONDS)


async def _call_etcd(
    client: EtcdClient, leadership: Leadership, action: Action, members: list[Member]
) -> None:
    def guard() -> None:
        if not _lease_is_long_enough(leadership):
            raise _LeaseTooShort

    if isinstance(action, AddLearner):
        await add_learner(client, action.peer_url, guard=guard)
    elif isinstance(action, Promote):
        await promote_member(client, action.member_id, guard=guard)
    else:
        await _transfer_raft_leadership(client, action, members)
        await remove_member(client, action.member_id, guard=guard)


async def _transfer_raft_leadership(client: EtcdClient, action: Remove, members: list[Member]) -> None:
    """Move Raft leadership off a departing member, so reads need not wait for an election. Best effort."""
    leaving = next((m for m in members if m.id == action.member_id), None)
    status = await probe_member(client, leaving) if leaving is not None else None
    if leaving is None or status is None or status.leader_id != leaving.id:
        return
    for successor in members:
        if successor.learner or successor.id == leaving.id or await probe_member(client, successor) is None:
            continue
        try:
            await move_raft_leader(client, canonical_endpoint(leaving.client_urls[0]), successor.id)
        except (StoreError, KeyError) as error:
            log.info("raft leadership transfer failed", host=action.host, reason=str(error))
        else:
            log.info("raft leadership transferred", leaving=action.host, to=successor.name)
        return
