"""Tracks the status of assigned shards, and of running shards without an assignment (unclaimed shards)."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from akv.v1 import agent_pb2 as pb
from controlplane.base.backoff import Clock, Random
from controlplane.base.logging import get_logger
from controlplane.fleet.catalogue import Assignment, Placement
from controlplane.fleet.leader.scheduler import lifecycle
from controlplane.fleet.leader.scheduler.lifecycle import Phase, ShardStatus

# Maximum number of unclaimed shards tracked per node. Further shards are found when the node registers again.
MAX_UNCLAIMED = 4096

log = get_logger("fleet-shards")


@dataclass(frozen=True, slots=True)
class UnclaimedShard:
    """A running shard without an assignment. Its GPUs stay reserved until it stops."""

    node_id: str
    shard_id: str
    generation: int
    gpu_uuids: tuple[str, ...] = ()


class ShardTracker:
    """Applies commands and agent reports to each shard's state machine.

    Args:
        clock: Monotonic time in seconds.
        on_change: Called after each status change.
        uniform: Returns a number in [0, 1), for restart jitter.
    """

    def __init__(
        self, clock: Clock, on_change: Callable[[], None] = lambda: None, uniform: Random = random.random
    ) -> None:
        self._clock = clock
        self._on_change = on_change
        self._uniform = uniform
        self._placements: dict[str, Placement] = {}
        # Unclaimed shards, keyed by node ID and then by shard ID.
        self._unclaimed: defaultdict[str, dict[str, UnclaimedShard]] = defaultdict(dict)
        self.statuses: dict[str, ShardStatus] = {}

    def assign(self, assignments: Iterable[Assignment]) -> None:
        """Track new assignments, or new generations of existing assignments."""
        for assignment in assignments:
            for placement in assignment.placements:
                self._placements[placement.shard_id] = placement
                if placement.shard_id not in self.statuses:
                    self.statuses[placement.shard_id] = lifecycle.placed(
                        placement.generation, self._clock(), placement.failures
                    )

    def drop(self, assignments: Iterable[Assignment]) -> None:
        for assignment in assignments:
            for placement in assignment.placements:
                self._placements.pop(placement.shard_id, None)
                self.statuses.pop(placement.shard_id, None)

    def forget(self, node_id: str) -> None:
        """Drop a node's unclaimed shards."""
        self._unclaimed.pop(node_id, None)

    def find_unclaimed(self, node_id: str, shard_id: str) -> UnclaimedShard | None:
        return self._unclaimed[node_id].get(shard_id)

    def is_live(self, node_id: str, shard: pb.RunningShard) -> bool:
        """Return True if this generation is assigned to the node and has not exited or been found missing."""
        return (
            self._is_assigned(node_id, shard.shard_id, shard.generation)
            and self.statuses[shard.shard_id].phase not in lifecycle.INACTIVE_PHASES
        )

    def disown(self, placement: Placement) -> UnclaimedShard:
        """Track a shard as unclaimed, because its assignment is being removed while the shard still runs."""
        shard = UnclaimedShard(
            placement.node_id, placement.shard_id, placement.generation, placement.gpu_uuids
        )
        self._unclaimed[shard.node_id][shard.shard_id] = shard
        return shard

    def unclaimed_shards(self, node_id: str) -> frozenset[str]:
        return frozenset(self._unclaimed[node_id])

    def unclaimed_gpus(self, node_id: str) -> frozenset[str]:
        return frozenset(uuid for shard in self._unclaimed[node_id].values() for uuid in shard.gpu_uuids)

    def adopt(self, node_id: str, running: Iterable[pb.RunningShard]) -> list[UnclaimedShard]:
        """Reconcile statuses with the complete shard list from a node's Register.

        Returns:
            The unclaimed shards, which the caller must stop.
        """
        present = {shard.shard_id: shard for shard in running}
        for placement in [
            placement for placement in self._placements.values() if placement.node_id == node_id
        ]:
            reported = present.get(placement.shard_id)
            if reported is not None and reported.generation == placement.generation:
                del present[placement.shard_id]
                self._set(
                    placement.shard_id,
                    lifecycle.adopted(self.statuses[placement.shard_id], reported, self._clock()),
                )
            else:
                self._set(
                    placement.shard_id,
                    lifecycle.missing(self.statuses[placement.shard_id], self._clock(), self._delay),
                )
        unclaimed_shards = [
            UnclaimedShard(node_id, shard.shard_id, shard.generation, tuple(shard.gpu_uuids))
            for shard in present.values()
        ]
        self._unclaimed[node_id] = {shard.shard_id: shard for shard in unclaimed_shards}
        self._on_change()
        return unclaimed_shards

    def on_event(self, node_id: str, event: pb.ShardEvent) -> UnclaimedShard | None:
        """Apply an event. If it reveals a new shard without an assignment, return the shard to be stopped."""
        if self._is_assigned(node_id, event.shard_id, event.generation):
            before = self.statuses[event.shard_id]
            self._set(event.shard_id, lifecycle.on_event(before, event, self._clock(), self._delay))
            return None
        return self._on_unclaimed_event(node_id, event)

    def on_progress(self, node_id: str, progress: pb.ShardProgress) -> None:
        if self._is_assigned(node_id, progress.shard_id, progress.generation):
            status = self.statuses[progress.shard_id]
            self.statuses[progress.shard_id] = lifecycle.on_progress(status, progress)

    def start_rejected(self, shard_id: str, generation: int, reason: str) -> None:
        status = self.statuses.get(shard_id)
        if (
            status is not None
            and status.generation == generation
            and status.phase not in lifecycle.INACTIVE_PHASES
        ):
            self._set(shard_id, lifecycle.failed(status, reason, self._clock(), self._delay))

    def abort_start(self, shard_id: str, generation: int, reason: str) -> None:
        status = self.statuses.get(shard_id)
        if status is not None and status.generation == generation:
            self._set(shard_id, lifecycle.aborting(status, reason, self._clock()))

    def gone(self, node_id: str, shard_id: str, generation: int) -> None:
        """Handle a stop or drain response saying that the shard is not running."""
        if self._is_assigned(node_id, shard_id, generation):
            self._set(shard_id, lifecycle.gone(self.statuses[shard_id], self._clock(), self._delay))
        elif self._unclaimed[node_id].pop(shard_id, None) is not None:
            self._on_change()

    def start_sent(self, placement: Placement) -> None:
        self._set(
            placement.shard_id,
            lifecycle.starting(self.statuses[placement.shard_id], placement.generation, self._clock()),
        )

    def drain_sent(self, placement: Placement) -> None:
        self._set(placement.shard_id, lifecycle.draining(self.statuses[placement.shard_id], self._clock()))

    def stop_sent(self, placement: Placement) -> None:
        self._set(
            placement.shard_id, lifecycle.stop_requested(self.statuses[placement.shard_id], self._clock())
        )

    def _on_unclaimed_event(self, node_id: str, event: pb.ShardEvent) -> UnclaimedShard | None:
        known = self._unclaimed[node_id]
        if event.state in {pb.SHARD_STATE_STOPPED, pb.SHARD_STATE_FAILED}:
            if event.shard_id in known and known[event.shard_id].generation == event.generation:
                del known[event.shard_id]
                self._on_change()
            return None
        if (
            event.shard_id in known
            or event.state == pb.SHARD_STATE_UNSPECIFIED
            or len(known) >= MAX_UNCLAIMED
        ):
            return None
        known[event.shard_id] = UnclaimedShard(node_id, event.shard_id, event.generation)
        return known[event.shard_id]

    def _is_assigned(self, node_id: str, shard_id: str, generation: int) -> bool:
        placement = self._placements.get(shard_id)
        return placement is not None and placement.node_id == node_id and placement.generation == generation

    def _delay(self, failures: int) -> float:
        return lifecycle.retry_delay(failures) * (1.0 - self._uniform() / 2.0)

    def _set(self, shard_id: str, status: ShardStatus) -> None:
        before = self.statuses[shard_id]
        if status == before:
            return
        self.statuses[shard_id] = status
        if status.phase is not before.phase or before.awaiting_exit_report > status.awaiting_exit_report:
            _log_transition(self._placements[shard_id], before, status)
        self._on_change()


def _log_transition(placement: Placement, before: ShardStatus, status: ShardStatus) -> None:
    write = log.error if status.phase is Phase.FAILED else log.info
    write(
        "shard " + status.phase.value,
        node=placement.node_id,
        shard=placement.shard_id,
        generation=placement.generation,
        before=before.phase.value,
        reason=status.reason,
        exit_code=status.exit_code,
        last_output=list(status.last_output[-5:]) if status.phase is Phase.FAILED else None,
    )


def head_address(assignment: Assignment, addresses: Mapping[str, str]) -> str:
    """Return the ADDR:PORT of rank 0, or an empty string for a single-node replica."""
    if len(assignment.placements) < 2:
        return ""
    address = addresses.get(assignment.placements[0].node_id, "")
    host = f"[{address}]" if ":" in address else address
    return f"{host}:{assignment.profile.port}"
