"""Start, stop and drain commands for shards, and tracking of their acknowledgements."""

from __future__ import annotations

from dataclasses import dataclass

from akv.v1 import agent_pb2 as pb
from controlplane.base.backoff import Clock
from controlplane.fleet.catalogue import Assignment, Placement

# Timeout for the acknowledgement of a command. Agents acknowledge immediately, and report the command's
# outcome later in a ShardEvent.
ACK_SECONDS = 30.0


@dataclass(frozen=True, slots=True)
class Command:
    kind: str
    node_id: str
    shard_id: str
    generation: int
    sent_at: float


class PendingCommands:
    """Commands that agents have not acknowledged yet. `clock` is monotonic."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._pending: dict[str, Command] = {}

    def __len__(self) -> int:
        return len(self._pending)

    def add(self, kind: str, placement: Placement) -> str:
        """Track a command that is about to be sent, and return its request ID."""
        request_id = f"{kind}-{placement.shard_id}-{placement.generation}"
        self._pending[request_id] = Command(
            kind, placement.node_id, placement.shard_id, placement.generation, self._clock()
        )
        return request_id

    def discard(self, request_id: str) -> None:
        self._pending.pop(request_id, None)

    def acknowledge(self, node_id: str, request_id: str) -> Command | None:
        """Remove and return the command, if it is pending for this node."""
        command = self._pending.get(request_id)
        if command is None or command.node_id != node_id:
            return None
        return self._pending.pop(request_id)

    def forget(self, node_id: str) -> None:
        """Drop a reconnected node's pending commands, whose responses may be lost with the old stream."""
        self._pending = {key: command for key, command in self._pending.items() if command.node_id != node_id}

    def pop_expired(self) -> list[Command]:
        """Remove and return the commands whose acknowledgement timed out."""
        now = self._clock()
        expired = [key for key, command in self._pending.items() if now - command.sent_at >= ACK_SECONDS]
        return [self._pending.pop(key) for key in expired]


def start_message(
    request_id: str, assignment: Assignment, placement: Placement, head: str
) -> pb.LeaderMessage:
    """Build a StartShard. `head` is the ADDR:PORT of the replica's rank 0 shard."""
    profile = assignment.profile
    return pb.LeaderMessage(
        start_shard=pb.StartShard(
            request_id=request_id,
            shard_id=placement.shard_id,
            replica_id=assignment.replica_id,
            model=assignment.model,
            profile=profile.name,
            generation=placement.generation,
            engine=profile.engine,
            engine_version=profile.engine_version,
            arguments=profile.arguments,
            environment=profile.environment,
            gpu_uuids=placement.gpu_uuids,
            memory_bytes=profile.memory_bytes,
            port=profile.port,
            weights=profile.weights,
            health_path=profile.health_path,
            rank=placement.rank,
            world_size=len(assignment.placements),
            head_address=head,
            gateway=profile.gateway,
            connector_options=profile.connector_options,
            stop_grace_seconds=profile.stop_grace_seconds,
            drain_path=profile.drain_path,
            drain_signal=profile.drain_signal,
        )
    )


def stop_message(request_id: str, placement: Placement) -> pb.LeaderMessage:
    stop = pb.StopShard(request_id=request_id, shard_id=placement.shard_id, generation=placement.generation)
    return pb.LeaderMessage(stop_shard=stop)


def drain_message(request_id: str, placement: Placement, seconds: float) -> pb.LeaderMessage:
    drain = pb.DrainShard(
        request_id=request_id, shard_id=placement.shard_id, generation=placement.generation, seconds=seconds
    )
    return pb.LeaderMessage(drain_shard=drain)
