"""Temporarily excludes nodes on which a replica keeps failing.

A replica may move only MAX_MOVES times per exclusion period, so a replica that fails everywhere does not
cycle through the whole fleet. Times are monotonic seconds unless stated otherwise.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from controlplane.fleet.catalogue import Assignment
from controlplane.fleet.leader.scheduler.lifecycle import STABLE_SECONDS, Phase, ShardStatus

# A replica moves to another node after this many consecutive failures on one node.
MOVE_AFTER_FAILURES = 3
EXCLUSION_SECONDS = 3600.0
MAX_MOVES = 3
# When many replicas fail at once, their nodes are unlikely to be the cause, so each run of the planner moves
# only a few replicas.
MAX_MOVES_PER_PLAN = 4

# Replica ID -> node ID -> expiry time.
NodeExclusions = Mapping[str, Mapping[str, float]]
Statuses = Mapping[str, ShardStatus]


def prune_exclusions(
    node_exclusions: NodeExclusions, desired: Iterable[str], now: float
) -> dict[str, dict[str, float]]:
    """Drop expired exclusions, and the exclusions of replicas that are no longer desired."""
    valid = {
        replica: {node: until for node, until in node_exclusions[replica].items() if until > now}
        for replica in set(desired) & node_exclusions.keys()
    }
    return {replica: nodes for replica, nodes in valid.items() if nodes}


def to_record(
    before: NodeExclusions, after: NodeExclusions, wall_offset: float
) -> dict[str, dict[str, float]]:
    """Return the exclusions that changed, with Unix expiry times, for storage in etcd.

    An empty entry means that the replica's record must be deleted. `wall_offset` is Unix time minus monotonic
    time.
    """
    changed = [name for name in before.keys() | after.keys() if before.get(name) != after.get(name)]
    return {
        name: {node: until + wall_offset for node, until in after.get(name, {}).items()} for name in changed
    }


def from_record(recorded: NodeExclusions, now: float, wall_offset: float) -> dict[str, dict[str, float]]:
    """Convert stored expiry times to monotonic time. A cap keeps clock skew from extending an exclusion."""
    return {
        name: {node: min(until - wall_offset, now + EXCLUSION_SECONDS) for node, until in nodes.items()}
        for name, nodes in recorded.items()
    }


def failing_nodes(assignment: Assignment, statuses: Statuses, now: float) -> list[str]:
    """Return the nodes on which the replica has failed at least MOVE_AFTER_FAILURES times in a row.

    The list is empty until the restart backoff of every shard has expired.
    """
    shards = [(placement.node_id, statuses[placement.shard_id]) for placement in assignment.placements]
    if any(now < status.retry_at for _, status in shards):
        return []
    return [
        node
        for node, status in shards
        if status.phase is Phase.FAILED and status.failures >= MOVE_AFTER_FAILURES
    ]


def is_stable(assignment: Assignment, statuses: Statuses, now: float) -> bool:
    """Return True if every shard has run long enough to reset its failure count."""
    shards = [statuses[placement.shard_id] for placement in assignment.placements]
    return all(s.phase is Phase.RUNNING and now - s.since >= STABLE_SECONDS for s in shards)
