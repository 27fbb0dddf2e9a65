"""One cycle of the cluster service, as a pure function.

`controller` calls `decide` with real observations, and tests/simulation calls it with simulated observations.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from controlplane.cluster.decision import fencing, leadership, local_member, nospace, reconcile
from controlplane.cluster.decision.actions import (
    Action,
    Bootstrap,
    CheckClock,
    ListCards,
    Note,
    ProbeMember,
    PublishCards,
    PublishReport,
    ReadCluster,
    SaveMembership,
    WriteMonitoringFiles,
)
from controlplane.cluster.decision.cycle import READ_TASK, Cycle
from controlplane.cluster.decision.observation import Failed, Observation
from controlplane.cluster.decision.state import State
from controlplane.cluster.etcd.member_file import Membership
from controlplane.cluster.membership.view import ClusterView, cluster_releases, peer_hosts
from controlplane.etcd.host_reports import HostReport
from controlplane.model.versions import Version

REPORT_SECONDS = 2.0
# Maximum age of a card list that may be published: twice the card CLI's longest timeout. An older list was
# taken before an outage, or before this process was suspended.
MAX_LISTING_AGE_SECONDS = 10.0


@dataclass(frozen=True, slots=True)
class Decision:
    """The next state, the actions to start, the lines to log, and the latest time for the next cycle.

    Attributes:
        enabled: A quorum has just confirmed that this host is in the cluster.
        not_ready: The reason that the quorum cannot rely on this host's member, or None.
    """

    state: State
    actions: tuple[Action, ...]
    notes: tuple[Note, ...]
    wake_at: float
    enabled: bool
    not_ready: str | None


def decide(state: State, observation: Observation, now: float) -> Decision:
    """Decide what this host does next.

    Call this function whenever an action finishes or the observation changes, and at `Decision.wake_at`.

    Args:
        state: `Decision.state` of the previous cycle. It is not modified.
        observation: This host's present condition, and the actions that have finished.
        now: Monotonic seconds.
    """
    cycle = Cycle(state, observation, now)
    membership = observation.membership
    if membership is not None:
        fencing.follow_newest_epoch(cycle, membership)
    local_member.supervise(cycle)
    reconcile.log_change(cycle)
    standby = _standby_reason(cycle)
    refusal = _release_problem(cycle)
    not_leading = standby or refusal or _clock_problem(cycle)
    leads = leadership.elect(cycle, not_leading)
    if membership is not None and not membership.fresh:
        _bootstrap(cycle, membership)
        nospace.recover(cycle)
        if cycle.view is not None and standby is None:
            _publish(cycle, membership, cycle.view)
            if refusal is None:
                _publish_cards(cycle, cycle.view)
            if leads:
                reconcile.plan_membership(cycle, cycle.view)
                leadership.update_health(cycle, cycle.view)
        _poll(cycle, membership)
    leadership.log_cycle(cycle, not_leading)
    idle = standby or refusal
    enabled = idle is None and cycle.view is not None and cycle.config.host in cycle.view.enabled_hosts
    not_ready = idle or _unready_reason(cycle)
    return Decision(cycle.state, tuple(cycle.actions), tuple(cycle.notes), cycle.wake_at, enabled, not_ready)


def _unready_reason(cycle: Cycle) -> str | None:
    status, view = cycle.local_status(), cycle.view
    if status is None or view is None:
        return cycle.state.problem or "its etcd member has no quorum"
    if cycle.config.host not in view.enabled_hosts:
        return "this host was removed"
    voters = [member for member in view.members if not member.learner]
    # With an odd number of voters, a learner is a spare that will not be promoted, so it counts as ready.
    if status.learner:
        return None if len(voters) % 2 else "its etcd member is not a voter yet"
    for voter in voters:
        probe, report = cycle.probe(voter), view.reports.get(voter.id)
        # Every other voter must have reached this host's member. Exempt a voter that is down, has just
        # started or reaches no peer, because that voter would make every host unready.
        if voter.id == status.member_id or not (probe and probe.responsive and report and report.reachable):
            continue
        if status.member_id not in report.reachable:
            # The voter may have a stale DNS record for this host.
            return f"{voter.name} has not reached its etcd member yet"
    return None


def _standby_reason(cycle: Cycle) -> str | None:
    """Return the reason that this host must neither publish its records nor lead, or None."""
    membership = cycle.observation.membership
    if membership is not None and membership.bootstrapping:
        return "the cluster is being created or restored"
    if membership is None or membership.phase != "member" or cycle.state.newer_epoch is not None:
        return "this host has no etcd member"
    if membership.peer_url != cycle.config.peer_url:
        return "this host has moved or is a clone, and has no etcd member yet"
    return None


def _release_problem(cycle: Cycle) -> str | None:
    """Return the reason that this host's release is incompatible with the cluster, or None.

    The cluster refuses hosts with an incompatible release, and this function logs each newly refused host. A
    refused host keeps its etcd member and its card records, so installing a compatible release is enough to
    return the host to service.
    """
    config, view, membership = cycle.config, cycle.view, cycle.observation.membership
    if view is not None and membership is not None:
        own_id = membership.member_id
        # Override this host's report from etcd, which may still show the previously installed release.
        own = HostReport(config.host, own_id, version=Version(config.release))
        probes = ((member, cycle.probe(member)) for member in view.members)
        live = (
            member for member, probe in probes if member.id == own_id or probe is None or probe.responsive
        )
        refused = cluster_releases(live, {**view.reports, own_id: own}).refused
        for host in sorted(refused.keys() - cycle.state.refused_hosts.keys()):
            cycle.warn("host refused", host=host, reason=refused[host])
        cycle.state.refused_hosts = refused
    return cycle.state.refused_hosts.get(config.host)


def _clock_problem(cycle: Cycle) -> str | None:
    """Check the clock periodically, and return a reason not to lead if it is wrong.

    A host with a wrong clock cannot open new TLS connections. As the leader, it would treat every restarted
    member as dead.
    """
    cycle.start(CheckClock(), every=REPORT_SECONDS)
    return "this host's clock is wrong" if cycle.result(CheckClock.__name__) is False else None


def _poll(cycle: Cycle, membership: Membership) -> None:
    """Read the cluster and probe its members periodically, or at once to confirm a planned change."""
    if membership.bootstrapping and not membership.has_run:
        return
    every, term = cycle.config.poll_seconds, cycle.state.term
    since = term.planned_at if term is not None and term.planned is not None else float("-inf")
    cycle.start(ReadCluster(membership), every=every, newer_than=since)
    for member in cycle.state.view.members if cycle.state.view is not None else ():
        cycle.start(ProbeMember(member), every=every, newer_than=since)


def _bootstrap(cycle: Cycle, membership: Membership) -> None:
    """Write the records of a new or restored cluster once its etcd responds, also after a restart."""
    if not membership.bootstrapping or not membership.has_run or cycle.local_status() is None:
        return
    created = membership.phase == "creating"
    last = cycle.state.finished.get(Bootstrap.__name__)
    if last is None or isinstance(last.result, Failed):
        cycle.start(Bootstrap(membership, reason=f"the cluster is {'new' if created else 'restored'}"))
        return
    fields = {"name": membership.cluster_name, "uuid": membership.cluster_uuid, "epoch": membership.epoch}
    note = Note("cluster created" if created else "cluster restored", fields)
    cycle.start(SaveMembership(membership, replace(membership, phase="member"), note))


def _publish(cycle: Cycle, membership: Membership, view: ClusterView) -> None:
    """Keep this host's list of peers and its report up to date."""
    config = cycle.config
    if READ_TASK in cycle.outcomes:
        peers = peer_hosts(view.snapshot, config.host)
        if peers and peers != membership.peers:
            cycle.start(SaveMembership(membership, replace(membership, peers=peers)))
    # Publish the report even if this host is disabled. The learner that replaces this host is promoted only
    # after every responsive voter has reported that learner as reachable.
    if cycle.due(PublishReport.__name__, min(2 * config.cycle_seconds, REPORT_SECONDS)):
        others = (member for member in view.members if member.id != membership.member_id)
        live = tuple(member for member in others if (probe := cycle.probe(member)) and probe.responsive)
        cycle.start(PublishReport(membership, live))


def _publish_cards(cycle: Cycle, view: ClusterView) -> None:
    """Keep the records of this host's cards and its monitoring files up to date."""
    config, state = cycle.config, cycle.state
    if config.host not in view.enabled_hosts:
        return
    cycle.start(WriteMonitoringFiles(view.snapshot), every=config.cycle_seconds)
    listing = state.finished.get(ListCards.__name__)
    if (
        listing
        and cycle.now - listing.started_at < MAX_LISTING_AGE_SECONDS
        and cycle.view_includes(PublishCards.__name__)
    ):
        # If the card CLI failed, pass None, which leaves the card records unchanged. An empty list would
        # delete the records.
        cards = listing.result if isinstance(listing.result, tuple) else None
        published = state.finished.get(PublishCards.__name__)
        if published is None or published.started_at < listing.finished_at:
            cycle.start(PublishCards(view.snapshot, cards))
    cycle.start(ListCards(), every=config.cycle_seconds)
