"""Computes the next scheduling actions from a snapshot of the fleet.

Planning is pure and deterministic. Repeatedly applying a plan and planning again converges on an empty plan.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from controlplane.fleet.catalogue import Assignment, ModelSpec, Placement
from controlplane.fleet.leader.scheduler.lifecycle import INACTIVE_PHASES, Phase, ShardStatus
from controlplane.fleet.leader.scheduler.node_exclusions import (
    EXCLUSION_SECONDS,
    MAX_MOVES,
    MAX_MOVES_PER_PLAN,
    NodeExclusions,
    failing_nodes,
    is_stable,
    prune_exclusions,
)
from controlplane.fleet.leader.scheduler.placement import CapacityTracker, NodeView

# Seconds beyond a profile's `drain_seconds` and `stop_grace_seconds` before a stop is sent again.
STOP_MARGIN_SECONDS = 10.0
# Time allowed beyond the drain and grace periods before an evicted replica is removed, even if its nodes have
# not confirmed that its shards exited.
EVICTION_MARGIN_SECONDS = 120.0


@dataclass(frozen=True, slots=True)
class PlannerInput:
    """Snapshot of the fleet at the monotonic time `now`.

    Attributes:
        unreadable: The models whose etcd record is corrupt. Their replicas are left in place.
        node_exclusions: The nodes that each replica must avoid after failures, from the previous plan.
        evicted_at: The time at which each replica's eviction began.
    """

    models: Mapping[str, ModelSpec]
    assignments: Mapping[str, Assignment]
    nodes: Mapping[str, NodeView]
    statuses: Mapping[str, ShardStatus]
    now: float
    unreadable: frozenset[str] = frozenset()
    node_exclusions: NodeExclusions = field(default_factory=dict)
    evicted_at: Mapping[str, float] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Start:
    """Start all shards of a replica."""

    assignment: Assignment


@dataclass(frozen=True, slots=True)
class Drain:
    """Let a shard finish its requests, then stop it."""

    assignment: Assignment
    placement: Placement


@dataclass(frozen=True, slots=True)
class Stop:
    """Stop a shard without draining it."""

    assignment: Assignment
    placement: Placement


@dataclass(frozen=True, slots=True)
class AbortStart:
    """Abort a start that exceeded its deadline."""

    assignment: Assignment
    placement: Placement
    reason: str


@dataclass(slots=True)
class Plan:
    """Actions for the reconciler.

    A replica is first marked for eviction, and removed once its shards have exited. `unplaced` maps each
    replica that fits nowhere to the reason.
    """

    evict: list[Assignment] = field(default_factory=list)
    remove: list[Assignment] = field(default_factory=list)
    assign: list[Assignment] = field(default_factory=list)
    abort: list[AbortStart] = field(default_factory=list)
    stop: list[Stop] = field(default_factory=list)
    drain: list[Drain] = field(default_factory=list)
    start: list[Start] = field(default_factory=list)
    unplaced: dict[str, str] = field(default_factory=dict)
    node_exclusions: dict[str, dict[str, float]] = field(default_factory=dict)

    @property
    def empty(self) -> bool:
        steps = (self.evict, self.remove, self.assign, self.abort, self.stop, self.drain, self.start)
        return not any(steps)


def plan(snapshot: PlannerInput) -> Plan:
    """Decide which replicas to evict, remove and place, and which shards to start, drain and stop."""
    desired = [replica for model in snapshot.models.values() for replica in model.replica_ids()]
    result = Plan(node_exclusions=prune_exclusions(snapshot.node_exclusions, desired, snapshot.now))
    kept: dict[str, Assignment] = {}
    moves = _plan_moves(snapshot, result.node_exclusions)
    for replica, assignment in sorted(snapshot.assignments.items()):
        reason = (
            assignment.eviction_reason
            or _model_eviction_reason(snapshot, assignment)
            or _node_eviction_reason(snapshot, assignment)
            or moves.get(replica)
        )
        if reason and not assignment.eviction_reason:
            result.evict.append(replace(assignment, eviction_reason=reason))
        if reason and _plan_eviction(snapshot, assignment, result):
            result.remove.append(assignment)
            # After an eviction times out, the replica's shards may still be running, so this plan keeps their
            # GPUs reserved. In later plans, `NodeView.unclaimed_gpus` keeps the GPUs reserved.
            if not _is_overdue(snapshot, assignment):
                continue
        kept[replica] = assignment
        if not reason:
            _plan_restarts(snapshot, assignment, result)
    _plan_placements(snapshot, kept, result)
    _plan_rolling_update(snapshot, result)
    return result


def _model_eviction_reason(snapshot: PlannerInput, assignment: Assignment) -> str | None:
    if assignment.model in snapshot.unreadable:
        return None
    model = snapshot.models.get(assignment.model)
    if model is None:
        return "its model was deleted"
    if assignment.replica_id not in set(model.replica_ids()):
        return f"scaled down to {model.replicas} replicas"
    return None


def _node_eviction_reason(snapshot: PlannerInput, assignment: Assignment) -> str | None:
    for placement in assignment.placements:
        node = snapshot.nodes.get(placement.node_id)
        if node is None:
            return f"node {placement.node_id} was forgotten"
        if node.lost:
            return f"node {placement.node_id} is lost"
        if node.draining:
            return f"node {placement.node_id} is draining"
    return None


def _plan_moves(snapshot: PlannerInput, node_exclusions: dict[str, dict[str, float]]) -> dict[str, str]:
    """Choose replicas to reschedule after a GPU fault or repeated failures. Updates `node_exclusions`.

    Returns:
        The eviction reason for each chosen replica. Only replicas that fit elsewhere are chosen.
    """
    moves: dict[str, str] = {}
    targets: list[Assignment] = []
    for replica, assignment in sorted(snapshot.assignments.items()):
        model = snapshot.models.get(assignment.model)
        if assignment.eviction_reason or model is None:
            continue
        if is_stable(assignment, snapshot.statuses, snapshot.now):
            node_exclusions.pop(replica, None)
        excluded = node_exclusions.get(replica, {})
        unusable = _unusable_gpus(snapshot, assignment)
        if unusable and _reserve_alternative(snapshot, model, replica, excluded, targets):
            moves[replica] = f"GPU {unusable[0]} is sick or missing"
            continue
        failing = failing_nodes(assignment, snapshot.statuses, snapshot.now)
        if not failing or len(excluded) >= MAX_MOVES or len(moves) >= MAX_MOVES_PER_PLAN:
            continue
        if _reserve_alternative(snapshot, model, replica, {*excluded, *failing}, targets):
            node_exclusions[replica] = {
                **excluded,
                **dict.fromkeys(failing, snapshot.now + EXCLUSION_SECONDS),
            }
            moves[replica] = f"repeated failures on {', '.join(failing)}"
    return moves


def _unusable_gpus(snapshot: PlannerInput, assignment: Assignment) -> list[str]:
    """Return the sick or missing GPUs of shards that are due to restart."""
    unusable: list[str] = []
    for placement in assignment.placements:
        node, status = snapshot.nodes.get(placement.node_id), snapshot.statuses[placement.shard_id]
        if (
            node is None
            or not node.ready
            or status.phase not in INACTIVE_PHASES
            or snapshot.now < status.retry_at
        ):
            continue
        usable = {gpu.uuid for gpu in node.gpus if gpu.usable}
        unusable += [uuid for uuid in placement.gpu_uuids if uuid not in usable]
    return unusable


def _reserve_alternative(
    snapshot: PlannerInput,
    model: ModelSpec,
    replica: str,
    excluded: Collection[str],
    targets: list[Assignment],
) -> bool:
    """If the replica fits elsewhere, append that assignment to `targets` and return True."""
    others = [other for name, other in snapshot.assignments.items() if name != replica]
    candidate = CapacityTracker(snapshot.nodes.values(), [*others, *targets]).find_assignment(
        model, replica, excluded
    )
    if isinstance(candidate, Assignment):
        targets.append(candidate)
    return isinstance(candidate, Assignment)


def _is_overdue(snapshot: PlannerInput, assignment: Assignment) -> bool:
    profile = assignment.profile
    waited = snapshot.now - snapshot.evicted_at.get(assignment.replica_id, snapshot.now)
    return waited >= profile.drain_seconds + profile.stop_grace_seconds + EVICTION_MARGIN_SECONDS


def _plan_eviction(snapshot: PlannerInput, assignment: Assignment, result: Plan) -> bool:
    """Plan the shutdown of a replica's shards. Return True once all have exited or the eviction times out."""
    if _is_overdue(snapshot, assignment):
        return True  # otherwise a node that never confirms the stop would block the eviction forever
    all_exited = True
    for placement in assignment.placements:
        node, status = snapshot.nodes.get(placement.node_id), snapshot.statuses[placement.shard_id]
        if node is None or node.lost or status.phase in INACTIVE_PHASES:
            continue
        all_exited = False
        if node.ready:
            _drain_or_stop(snapshot, assignment, placement, result)
    return all_exited


def _drain_or_stop(
    snapshot: PlannerInput, assignment: Assignment, placement: Placement, result: Plan
) -> None:
    status = snapshot.statuses[placement.shard_id]
    seconds = assignment.profile.drain_seconds
    if status.phase is Phase.RUNNING and seconds > 0:
        result.drain.append(Drain(assignment, placement))
        return
    _plan_stop(snapshot, assignment, placement, result)


def _plan_stop(snapshot: PlannerInput, assignment: Assignment, placement: Placement, result: Plan) -> None:
    """Plan a stop, unless an earlier stop or drain is still within its deadline."""
    status = snapshot.statuses[placement.shard_id]
    deadline = STOP_MARGIN_SECONDS + assignment.profile.stop_grace_seconds
    if status.phase is Phase.DRAINING:
        deadline += assignment.profile.drain_seconds
    if snapshot.now - status.stop_requested_at >= deadline:
        result.stop.append(Stop(assignment, placement))


def _plan_restarts(snapshot: PlannerInput, assignment: Assignment, result: Plan) -> None:
    """Abort overdue starts and restart exited shards. All shards of a replica start together."""
    statuses = {p.shard_id: snapshot.statuses[p.shard_id] for p in assignment.placements}
    inactive = [status for status in statuses.values() if status.phase in INACTIVE_PHASES]
    for placement in assignment.placements:
        status = statuses[placement.shard_id]
        limit = assignment.profile.start_seconds
        if status.phase is Phase.STARTING and snapshot.now - status.since >= limit:
            result.abort.append(
                AbortStart(assignment, placement, f"not ready within {limit:g} s of its start")
            )
        elif status.phase is Phase.ABORTING and snapshot.nodes[placement.node_id].ready:
            _drain_or_stop(snapshot, assignment, placement, result)
    if not inactive:
        return
    if len(inactive) < len(assignment.placements):
        _stop_peers(snapshot, assignment, result)
        return
    due = all(snapshot.now >= status.retry_at for status in statuses.values())
    if due and all(
        _can_start(snapshot.nodes[placement.node_id], placement) for placement in assignment.placements
    ):
        result.start.append(Start(assignment))


def _can_start(node: NodeView, placement: Placement) -> bool:
    """Return True if the node is ready, and runs no unassigned shard with the same shard ID or GPUs."""
    return (
        node.ready
        and placement.shard_id not in node.unclaimed_shards
        and not node.unclaimed_gpus.intersection(placement.gpu_uuids)
    )


def _stop_peers(snapshot: PlannerInput, assignment: Assignment, result: Plan) -> None:
    """Stop the remaining shards of a multi-node replica after one shard has exited."""
    for placement in assignment.placements:
        phase = snapshot.statuses[placement.shard_id].phase
        if (
            phase not in INACTIVE_PHASES
            and phase is not Phase.ABORTING
            and snapshot.nodes[placement.node_id].ready
        ):
            _plan_stop(snapshot, assignment, placement, result)


def _plan_rolling_update(snapshot: PlannerInput, result: Plan) -> None:
    """Evict the replicas whose profile is outdated, so that they are placed again with the new profile.

    Running replicas are evicted one at a time. Replicas that are not running are evicted immediately.
    """
    evicted = {a.replica_id for a in (*result.evict, *result.remove)}
    evicted |= {replica for replica, a in snapshot.assignments.items() if a.eviction_reason}
    for name, model in sorted(snapshot.models.items()):
        present = [a for _, a in sorted(snapshot.assignments.items()) if a.model == name]
        staying = [a for a in present if a.replica_id not in evicted]
        outdated = [a for a in staying if model.profile(a.profile.name) != a.profile]
        broken = [a for a in outdated if not _is_running(snapshot, a)]
        all_running = len(staying) == len(present) and all(_is_running(snapshot, a) for a in present)
        # Replicas that fit nowhere must not block the update.
        pending = set(model.replica_ids()) - set(snapshot.assignments) - result.unplaced.keys()
        chosen = broken or (outdated[:1] if all_running and not pending else [])
        for assignment in chosen:
            # The exclusions were caused by failures with the old profile, so they no longer apply.
            result.node_exclusions.pop(assignment.replica_id, None)
            result.evict.append(replace(assignment, eviction_reason="its profile has changed"))


def _is_running(snapshot: PlannerInput, assignment: Assignment) -> bool:
    return all(
        snapshot.statuses[placement.shard_id].phase is Phase.RUNNING for placement in assignment.placements
    )


def _plan_placements(snapshot: PlannerInput, kept: Mapping[str, Assignment], result: Plan) -> None:
    capacity = CapacityTracker(snapshot.nodes.values(), kept.values())
    # Avoid nodes that are still stopping unclaimed shards (shards without an assignment). A new shard could
    # not start on such a node while an unclaimed shard has the same ID.
    stopping = {name for name, node in snapshot.nodes.items() if node.unclaimed_shards}
    for _, model in sorted(snapshot.models.items()):
        for replica in model.replica_ids():
            if replica in snapshot.assignments:
                continue
            excluded = stopping.union(result.node_exclusions.get(replica, ()))
            candidate = capacity.find_assignment(model, replica, excluded)
            if isinstance(candidate, str) and excluded:
                # The replica fits nowhere else, so allow the excluded nodes as a last resort.
                candidate = capacity.find_assignment(model, replica)
            if isinstance(candidate, str):
                result.unplaced[replica] = candidate
            else:
                capacity.reserve(candidate)
                result.assign.append(candidate)
