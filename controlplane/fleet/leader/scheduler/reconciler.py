"""The scheduling loop: builds the planner's input and applies its plan.

Assignments are written to etcd before any command is sent, so that a new leader can continue from them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

import grpc

from akv.v1 import agent_pb2 as pb
from controlplane.base.backoff import Clock
from controlplane.base.logging import ChangeDetector, get_logger
from controlplane.base.request_errors import RequestError
from controlplane.base.tasks import wait_for_event
from controlplane.etcd.election import LeadershipLost
from controlplane.etcd.errors import StoreError
from controlplane.fleet.catalogue import Assignment, Placement
from controlplane.fleet.leader.agents import commands
from controlplane.fleet.leader.agents.commands import PendingCommands
from controlplane.fleet.leader.agents.connections import Connections, DisconnectReason
from controlplane.fleet.leader.inventory.facts import NodeFacts
from controlplane.fleet.leader.inventory.nodes import Inventory, Node, NodeState
from controlplane.fleet.leader.scheduler.lifecycle import INACTIVE_PHASES, Phase
from controlplane.fleet.leader.scheduler.node_exclusions import NodeExclusions, from_record, to_record
from controlplane.fleet.leader.scheduler.placement import GpuView, NodeView
from controlplane.fleet.leader.scheduler.planner import Drain, Plan, PlannerInput, Start, Stop, plan
from controlplane.fleet.leader.scheduler.shards import ShardTracker, UnclaimedShard, head_address
from controlplane.fleet.leader.store import FleetStore

TICK_SECONDS = 1.0
# Planning interval while nothing changes and all shards are running.
RESYNC_SECONDS = 5.0
# The loop sleeps after each step, so that the next step handles several changes together. The sleep lasts
# DEBOUNCE_FACTOR times the step's duration, between DEBOUNCE_SECONDS and TICK_SECONDS. This limits planning
# to about a fifth of the loop's time.
DEBOUNCE_SECONDS = 0.05
DEBOUNCE_FACTOR = 4.0
_COUNTER_BITS = 20

# An unassigned GPU whose memory use exceeds both limits is occupied by a foreign process.
FOREIGN_BYTES = 1 << 30
FOREIGN_SHARE = 0.05

log = get_logger("fleet-reconciler")


class Reconciler:
    """Starts and stops shards until the fleet matches the model catalogue, during one leadership term.

    Setting `wake` triggers a step. `clock` is monotonic and `wall` is Unix time. `waiting` is the reason why
    scheduling is paused, or None.
    """

    def __init__(
        self,
        store: FleetStore,
        inventory: Inventory,
        connections: Connections,
        shards: ShardTracker,
        wake: asyncio.Event,
        clock: Clock,
        wall: Clock,
    ) -> None:
        self._store = store
        self._inventory = inventory
        self._connections = connections
        self._shards = shards
        self._wake = wake
        self._clock = clock
        self._wall = wall
        self._commands = PendingCommands(clock)
        self._views = NodeViewCache(inventory, connections, shards)
        self._start_count = 0
        self._evicted_at: dict[str, float] = {}
        self._due = True
        self._planned_at = clock()
        self._log_dedup = ChangeDetector()
        self.node_exclusions: NodeExclusions = {}
        self.unplaced: dict[str, str] = {}
        self.waiting: str | None = "the leader is starting"

    def load_node_exclusions(self) -> None:
        """Restore the node exclusions recorded by earlier leaders."""
        self.node_exclusions = from_record(
            self._store.records.node_exclusions, self._clock(), self._wall_offset()
        )

    async def run(self) -> None:
        """Reconcile until cancelled.

        Raises:
            LeadershipLost: This process is no longer the leader.
        """
        while True:
            started = self._clock()
            self._due = self._due or self._wake.is_set()
            self._wake.clear()
            acted = await self._try_step()
            elapsed = self._clock() - started
            await asyncio.sleep(min(max(DEBOUNCE_SECONDS, DEBOUNCE_FACTOR * elapsed), TICK_SECONDS))
            if not acted:
                await wait_for_event(self._wake, TICK_SECONDS)

    async def step(self) -> bool:
        """Handle timeouts, then compute and apply a plan if one is due.

        Returns:
            True if the plan had any action.

        Raises:
            StoreError: An etcd write failed.
        """
        self._disconnect_lost_nodes()
        self._connections.close_stalled(self._clock(), self._inventory.timeouts.write)
        await self._save_nodes()
        self._expire_commands()
        awaited = self._inventory.awaited()
        self.waiting = _waiting_reason(awaited)
        if awaited or not self._is_due():
            return False
        self._store.check()
        self._evicted_at = {
            replica: self._evicted_at.get(replica, self._clock())
            for replica, assignment in self._store.records.assignments.items()
            if assignment.eviction_reason
        }
        actions = plan(self.snapshot())
        # Evictions free capacity without triggering a wake-up, so plan again.
        self._due, self._planned_at = bool(actions.evict or actions.remove), self._clock()
        self.unplaced = actions.unplaced
        await self._save_node_exclusions(actions.node_exclusions)
        await self._apply(actions)
        return not actions.empty

    def _is_due(self) -> bool:
        """Return True if a plan is due: after a change or RESYNC_SECONDS, or if a shard is not running."""
        if self._due or self._clock() - self._planned_at >= RESYNC_SECONDS:
            return True
        return any(status.phase is not Phase.RUNNING for status in self._shards.statuses.values())

    def snapshot(self) -> PlannerInput:
        records = self._store.records
        return PlannerInput(
            models=records.models,
            assignments=records.assignments,
            nodes=self._views.all(records.assignments),
            statuses=self._shards.statuses,
            now=self._clock(),
            unreadable=frozenset(records.unreadable_models),
            node_exclusions=self.node_exclusions,
            evicted_at=self._evicted_at,
        )

    def on_reconnect(self, node_id: str) -> None:
        self._commands.forget(node_id)

    def on_command_response(self, node_id: str, request_id: str, error: str, gone: bool) -> None:
        """Handle an agent's response to a start, stop or drain.

        `error` is empty on success. `gone` is True if the shard to stop or drain was not running.
        """
        command = self._commands.acknowledge(node_id, request_id)
        if command is None:
            return
        if gone and command.kind != "start":
            self._shards.gone(node_id, command.shard_id, command.generation)
        elif error:
            log.warning("command rejected", node=node_id, command=request_id, reason=error)
            if command.kind == "start":
                reason = f"agent rejected the start: {error}"
                self._shards.start_rejected(command.shard_id, command.generation, reason)

    async def _try_step(self) -> bool:
        try:
            acted = await self.step()
        except LeadershipLost:
            raise
        except StoreError as error:
            if self._log_dedup.changed(str(error)):
                log.warning("scheduling failed", reason=str(error))
            return False
        self._log_dedup.reset()
        return acted

    def _disconnect_lost_nodes(self) -> None:
        """Close the streams of lost nodes, so that they must register again and list their shards."""
        message = f"no message from this node for {self._inventory.timeouts.lost:g} s: register again"
        self._connections.close_nodes(
            self._inventory.expire(), DisconnectReason(grpc.StatusCode.ABORTED, message)
        )

    async def _save_nodes(self) -> None:
        known = self._store.records.nodes
        records = [node.record for node in self._inventory.nodes.values()]
        changed = [record for record in records if known.get(record.node_id) != record]
        if changed:
            await self._store.put_nodes(changed)

    async def _save_node_exclusions(self, node_exclusions: NodeExclusions) -> None:
        """Write changed node exclusions to etcd.

        Exclusions are written before the affected replicas move, so that a new leader does not place a
        replica back on a node where it kept failing.
        """
        changed = to_record(self.node_exclusions, node_exclusions, self._wall_offset())
        if changed:
            await self._store.put_node_exclusions(changed)
        self.node_exclusions = node_exclusions

    def _wall_offset(self) -> float:
        return self._wall() - self._clock()

    def _expire_commands(self) -> None:
        for command in self._commands.pop_expired():
            log.warning("command timed out", node=command.node_id, kind=command.kind, shard=command.shard_id)
            unclaimed = self._shards.find_unclaimed(command.node_id, command.shard_id)
            if command.kind == "start":
                self._shards.abort_start(
                    command.shard_id, command.generation, "agent did not acknowledge the start"
                )
            elif unclaimed is not None and self._connections.is_open(command.node_id):
                # Retry only on a connected node. A disconnected node reports the shard again when it
                # registers.
                self.stop_unclaimed(unclaimed)

    async def _apply(self, actions: Plan) -> None:
        if actions.evict:
            await self._store.put_assignments(actions.evict)
            for assignment in actions.evict:
                log.info("evicting replica", replica=assignment.replica_id, reason=assignment.eviction_reason)
        for abort in actions.abort:
            self._shards.abort_start(abort.placement.shard_id, abort.placement.generation, abort.reason)
        for stop in actions.stop:
            self._stop(stop)
        for drain in actions.drain:
            self._drain(drain)
        if actions.remove:
            await self._store.delete_assignments([a.replica_id for a in actions.remove])
            self._stop_leftovers(actions.remove)
            self._shards.drop(actions.remove)
        if actions.assign:
            await self._store.put_assignments(actions.assign)
            self._shards.assign(actions.assign)
            for assignment in actions.assign:
                nodes = [placement.node_id for placement in assignment.placements]
                log.info("replica placed", replica=assignment.replica_id, nodes=nodes)
        await self._start(actions.start)

    def _stop_leftovers(self, removed: Iterable[Assignment]) -> None:
        """Stop the shards of removed replicas that are still running, and track them as `UnclaimedShard`.

        Shards on lost nodes are skipped, because a lost node reports its shards when it registers again.
        """
        for placement in (placement for assignment in removed for placement in assignment.placements):
            node = self._inventory.nodes.get(placement.node_id)
            exited = self._shards.statuses[placement.shard_id].phase in INACTIVE_PHASES
            if not exited and node is not None and node.state is not NodeState.LOST:
                self.stop_unclaimed(self._shards.disown(placement))

    async def _start(self, starts: Iterable[Start]) -> None:
        """Number each start with a new generation, write it to etcd, and only then send the commands."""
        assignments = [self._with_new_generation(start) for start in starts]
        if not assignments:
            return
        await self._store.put_assignments(assignments)
        self._shards.assign(assignments)
        for assignment in assignments:
            for placement in assignment.placements:
                self._shards.start_sent(placement)
                self._send_start(assignment, placement)

    def _with_new_generation(self, start: Start) -> Assignment:
        """Give a replica's shards a new generation, and record their failure counts.

        The generation numbers a shard's starts. Its high bits are `store.term`, which increases with each
        leader, so a new generation exceeds all generations that earlier leaders assigned.
        """
        self._start_count += 1
        generation = (self._store.term << _COUNTER_BITS) + self._start_count
        statuses = self._shards.statuses
        placements = tuple(
            replace(placement, generation=generation, failures=statuses[placement.shard_id].failures)
            for placement in start.assignment.placements
        )
        return replace(start.assignment, placements=placements)

    def _send_start(self, assignment: Assignment, placement: Placement) -> None:
        nodes = self._inventory.nodes  # `fleet nodes forget` may have removed a node during the etcd write
        addresses = {
            p.node_id: facts.register.address or facts.register.hostname
            for p in assignment.placements
            if p.node_id in nodes and (facts := nodes[p.node_id].facts) is not None
        }
        request_id = self._commands.add("start", placement)
        message = commands.start_message(
            request_id, assignment, placement, head_address(assignment, addresses)
        )
        try:
            self._connections.send(placement.node_id, message)
        except RequestError as error:
            self._commands.discard(request_id)
            self._shards.start_rejected(placement.shard_id, placement.generation, str(error))

    def stop_unclaimed(self, unclaimed: UnclaimedShard) -> None:
        log.warning("stopping an unclaimed shard", node=unclaimed.node_id, shard=unclaimed.shard_id)
        self._send_stop(
            Placement(unclaimed.shard_id, unclaimed.node_id, 0, unclaimed.gpu_uuids, unclaimed.generation)
        )

    def _stop(self, stop: Stop) -> None:
        self._shards.stop_sent(stop.placement)
        self._send_stop(stop.placement)

    def _send_stop(self, placement: Placement) -> None:
        """Send a stop. If sending fails, the command times out and is retried."""
        request_id = self._commands.add("stop", placement)
        try:
            self._connections.send(placement.node_id, commands.stop_message(request_id, placement))
        except RequestError as error:
            log.warning(
                "cannot send stop; will retry",
                shard=placement.shard_id,
                node=placement.node_id,
                reason=str(error),
            )

    def _drain(self, drain: Drain) -> None:
        placement, seconds = drain.placement, drain.assignment.profile.drain_seconds
        request_id = self._commands.add("drain", placement)
        try:
            self._connections.send(placement.node_id, commands.drain_message(request_id, placement, seconds))
        except RequestError as error:
            self._commands.discard(request_id)
            log.warning(
                "cannot send drain; will retry",
                shard=placement.shard_id,
                node=placement.node_id,
                reason=str(error),
            )
        else:
            self._shards.drain_sent(placement)


def _waiting_reason(awaited: list[str]) -> str | None:
    if not awaited:
        return None
    names = ", ".join(awaited[:5]) + (f" and {len(awaited) - 5} more" if len(awaited) > 5 else "")
    return f"the new leader is waiting for {names} to register"


@dataclass(frozen=True, slots=True)
class _ViewInputs:
    """The inputs of a NodeView other than the node's facts."""

    state: NodeState
    draining: bool
    connected: bool
    assigned_gpus: frozenset[str]
    unclaimed_gpus: frozenset[str]
    unclaimed_shards: frozenset[str]


class NodeViewCache:
    """Builds the scheduler's view of each node, reusing views whose inputs are unchanged."""

    def __init__(self, inventory: Inventory, connections: Connections, shards: ShardTracker) -> None:
        self._inventory = inventory
        self._connections = connections
        self._shards = shards
        self._cache: dict[str, tuple[NodeFacts | None, _ViewInputs, NodeView]] = {}

    def all(self, assignments: Mapping[str, Assignment]) -> dict[str, NodeView]:
        assigned_gpus: dict[str, set[str]] = {}
        for assignment in assignments.values():
            for placement in assignment.placements:
                assigned_gpus.setdefault(placement.node_id, set()).update(placement.gpu_uuids)
        cache = {}
        for name, node in self._inventory.nodes.items():
            inputs = _ViewInputs(
                node.state,
                node.draining,
                self._connections.is_open(name),
                frozenset(assigned_gpus.get(name, ())),
                self._shards.unclaimed_gpus(name),
                self._shards.unclaimed_shards(name),
            )
            cache[name] = self._entry(node, inputs)
        self._cache = cache
        return {name: view for name, (_, _, view) in cache.items()}

    def _entry(self, node: Node, inputs: _ViewInputs) -> tuple[NodeFacts | None, _ViewInputs, NodeView]:
        before = self._cache.get(node.node_id)
        if before is not None and before[1] == inputs and _same_facts(before[0], node.facts):
            return before
        return node.facts, inputs, _build_view(node, inputs)


def _same_facts(before: NodeFacts | None, now: NodeFacts | None) -> bool:
    """Return True if the fields that NodeView depends on are unchanged.

    Comparing by identity is enough, because an updated NodeFacts reuses the objects of its unchanged fields.
    """
    if before is None or now is None:
        return before is now
    return (
        before.register is now.register
        and before.gpus is now.gpus
        and before.problems is now.problems
        and before.engines is now.engines
        and before.fabrics is now.fabrics
        and before.memory_total == now.memory_total
    )


def _build_view(node: Node, inputs: _ViewInputs) -> NodeView:
    lost = node.state is NodeState.LOST
    facts = node.facts
    if facts is None or not inputs.connected:
        return NodeView(node.node_id, ready=False, lost=lost, draining=node.draining)
    sick, assigned_gpus = facts.sick_gpus, inputs.assigned_gpus | inputs.unclaimed_gpus
    return NodeView(
        node.node_id,
        ready=node.state is NodeState.READY,
        lost=lost,
        draining=node.draining,
        gpus=tuple(
            GpuView(gpu.uuid, gpu.model, gpu.memory_total_bytes, is_usable(gpu, sick, assigned_gpus))
            for gpu in facts.gpus
        ),
        memory_bytes=facts.memory_total,
        engines=facts.engines,
        fabrics=frozenset(facts.fabric_names),
        unclaimed_gpus=inputs.unclaimed_gpus,
        unclaimed_shards=inputs.unclaimed_shards,
        has_gateway=facts.register.HasField("gateway"),
    )


def is_usable(gpu: pb.Gpu, sick: frozenset[int], assigned_gpus: frozenset[str]) -> bool:
    """Return True if the GPU is healthy and no foreign process occupies it."""
    if gpu.index in sick:
        return False
    foreign = max(FOREIGN_BYTES, FOREIGN_SHARE * gpu.memory_total_bytes)
    return gpu.memory_used_bytes <= foreign or gpu.uuid in assigned_gpus
