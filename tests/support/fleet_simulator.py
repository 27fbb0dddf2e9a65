"""In-memory fleet simulator for planner tests.

It tracks the processes on each node separately from the leader's view, and checks invariants on both.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from akv.v1 import agent_pb2 as pb
from controlplane.fleet.catalogue import Assignment, ModelSpec, Placement, Profile
from controlplane.fleet.leader.scheduler.lifecycle import INACTIVE_PHASES, Phase
from controlplane.fleet.leader.scheduler.node_exclusions import NodeExclusions
from controlplane.fleet.leader.scheduler.placement import GpuView, NodeView
from controlplane.fleet.leader.scheduler.planner import Plan, PlannerInput, plan
from controlplane.fleet.leader.scheduler.shards import ShardTracker


def profile(name: str = "p", **fields: object) -> Profile:
    return replace(Profile(name, "vllm", gpus=1), **fields)  # type: ignore[arg-type]


def model(replicas: int = 1, *profiles: Profile, name: str = "m") -> ModelSpec:
    return ModelSpec(name, replicas, profiles or (profile(),))


@dataclass
class Process:
    placement: Placement
    state: pb.ShardState.ValueType = pb.SHARD_STATE_STARTING


@dataclass
class SimNode:
    name: str
    gpus: int
    reachable: bool = True
    lost: bool = False
    draining: bool = False
    sick: set[int] = field(default_factory=set)
    fabrics: frozenset[str] = frozenset({"ib0"})
    processes: dict[str, Process] = field(default_factory=dict)

    def uuid(self, index: int) -> str:
        return f"{self.name}-gpu{index}"


class FleetSimulator:
    def __init__(self, nodes: Iterable[SimNode]) -> None:
        self.now = 1000.0
        self.nodes = {node.name: node for node in nodes}
        self.models: dict[str, ModelSpec] = {}
        self.assignments: dict[str, Assignment] = {}
        self.shards = ShardTracker(lambda: self.now, uniform=lambda: 0.0)
        self.unplaceable: frozenset[str] = frozenset()
        self.node_exclusions: NodeExclusions = {}
        self.refuse_starts: set[str] = set()
        self.stalled_starts: set[str] = set()
        self._generations = itertools.count(1)
        self.started: list[tuple[str, str]] = []

    def snapshot(self) -> PlannerInput:
        return PlannerInput(
            dict(self.models),
            dict(self.assignments),
            {name: self.view(node) for name, node in self.nodes.items()},
            self.shards.statuses,
            self.now,
            node_exclusions=self.node_exclusions,
        )

    def view(self, node: SimNode) -> NodeView:
        gpus = tuple(GpuView(node.uuid(n), "H100", 80 << 30, n not in node.sick) for n in range(node.gpus))
        return NodeView(
            node.name,
            ready=node.reachable,
            lost=node.lost,
            draining=node.draining,
            gpus=gpus,
            memory_bytes=1 << 40,
            engines={"vllm": "1"},
            fabrics=node.fabrics,
            unclaimed_gpus=self.shards.unclaimed_gpus(node.name),
            unclaimed_shards=self.shards.unclaimed_shards(node.name),
        )

    def step(self) -> Plan:
        """Compute, apply and return one plan."""
        actions = plan(self.snapshot())
        self.unplaceable, self.node_exclusions = frozenset(actions.unplaced), actions.node_exclusions
        self._write(actions)
        for abort in actions.abort:
            self.shards.abort_start(abort.placement.shard_id, abort.placement.generation, abort.reason)
        for stop in actions.stop:
            self.shards.stop_sent(stop.placement)
            self._stop(stop.placement)
        for drain in actions.drain:
            self.shards.drain_sent(drain.placement)
            self._stop(drain.placement)
        for start in actions.start:
            self._start(start.assignment)
        self.check()
        return actions

    def settle(self, limit: int = 200) -> None:
        """Step and advance time until nothing is left to do."""
        for _ in range(limit):
            if self.step().empty and not self._has_pending_work():
                return
            self.now += 5.0
            self.finish_starts()
        raise AssertionError(f"did not converge: {plan(self.snapshot())}, {self.shards.statuses}")

    def check(self) -> None:
        """Assert that no GPU is assigned or used twice."""
        seen: set[str] = set()
        for assignment in self.assignments.values():
            uuids = [uuid for placement in assignment.placements for uuid in placement.gpu_uuids]
            assert not seen.intersection(uuids), f"two places on one GPU: {uuids}"
            assert len(set(uuids)) == len(uuids)
            seen.update(uuids)
        for node in self.nodes.values():
            used = [uuid for process in node.processes.values() for uuid in process.placement.gpu_uuids]
            assert len(set(used)) == len(used), f"two processes on one GPU of {node.name}"

    # --- Fault injection ---

    def silence(self, name: str, *, lost: bool) -> None:
        self.nodes[name].reachable = False
        self.nodes[name].lost = lost

    def restore(self, name: str) -> None:
        """Reconnect a node, which registers with its actual processes."""
        node = self.nodes[name]
        node.reachable, node.lost = True, False
        running = [
            pb.RunningShard(
                shard_id=shard,
                generation=process.placement.generation,
                state=process.state,
                gpu_uuids=process.placement.gpu_uuids,
            )
            for shard, process in node.processes.items()
        ]
        for unclaimed in self.shards.adopt(name, running):
            self._stop(Placement(unclaimed.shard_id, name, 0, unclaimed.gpu_uuids, unclaimed.generation))

    def crash(self, name: str) -> None:
        for shard in list(self.nodes[name].processes):
            self._exit(self.nodes[name], shard, pb.SHARD_STATE_FAILED)

    def new_leader(self) -> None:
        """Discard in-memory state, keep the records, and register all reachable nodes again."""
        self.shards = ShardTracker(lambda: self.now, uniform=lambda: 0.0)
        self.shards.assign(self.assignments.values())
        for name, node in self.nodes.items():
            if node.reachable:
                self.restore(name)

    # --- Plan execution ---

    def _write(self, actions: Plan) -> None:
        for assignment in actions.evict:
            self.assignments[assignment.replica_id] = assignment
        for assignment in actions.remove:
            del self.assignments[assignment.replica_id]
        self.shards.drop(actions.remove)
        for assignment in actions.assign:
            assert assignment.replica_id not in self.assignments
            self.assignments[assignment.replica_id] = assignment
            for placement in assignment.placements:
                node = self.nodes[placement.node_id]
                assert node.reachable, f"placed on {node.name}, which is unreachable"
                assert not node.draining, f"placed on {node.name}, which is draining"
        self.shards.assign(actions.assign)

    def _start(self, assignment: Assignment) -> None:
        number = next(self._generations)
        placements = tuple(
            replace(placement, generation=number, failures=self.shards.statuses[placement.shard_id].failures)
            for placement in assignment.placements
        )
        fresh = replace(assignment, placements=placements)
        self.assignments[fresh.replica_id] = fresh
        self.shards.assign([fresh])
        for placement in placements:
            node = self.nodes[placement.node_id]
            assert node.reachable, f"started on {node.name}, which is suspect"
            self.shards.start_sent(placement)
            self.started.append((placement.node_id, placement.shard_id))
            assert placement.shard_id not in node.processes, f"{placement.shard_id} started while it runs"
            if node.name in self.refuse_starts:
                self.shards.start_rejected(placement.shard_id, placement.generation, "refused")
            else:
                node.processes[placement.shard_id] = Process(placement)
        self.check()

    def finish_starts(self) -> None:
        """Make starting processes ready, except on nodes in `stalled_starts`."""
        for node in self.nodes.values():
            for shard, process in list(node.processes.items()):
                if process.state == pb.SHARD_STATE_STARTING and node.name not in self.stalled_starts:
                    process.state = pb.SHARD_STATE_RUNNING
                    if node.reachable:
                        self._send_event(node, shard, process, pb.SHARD_STATE_RUNNING)

    def _stop(self, placement: Placement) -> None:
        node = self.nodes[placement.node_id]
        assert node.reachable
        if placement.shard_id in node.processes:
            self._exit(node, placement.shard_id, pb.SHARD_STATE_STOPPED)
        else:
            self.shards.gone(placement.node_id, placement.shard_id, placement.generation)

    def _exit(self, node: SimNode, shard: str, state: pb.ShardState.ValueType) -> None:
        process = node.processes.pop(shard)
        if node.reachable:
            self._send_event(node, shard, process, state)

    def _send_event(
        self, node: SimNode, shard: str, process: Process, state: pb.ShardState.ValueType
    ) -> None:
        generation = process.placement.generation
        self.shards.on_event(node.name, pb.ShardEvent(shard_id=shard, generation=generation, state=state))

    def _has_pending_work(self) -> bool:
        """Return True if a timer or a start is still pending."""
        for assignment in self.assignments.values():
            for placement in assignment.placements:
                status = self.shards.statuses[placement.shard_id]
                node = self.nodes[placement.node_id]
                if not node.reachable and not node.lost:
                    continue
                others = [self.nodes[p.node_id] for p in assignment.placements]
                if status.phase in {Phase.STARTING, Phase.ABORTING, Phase.DRAINING} and node.reachable:
                    return True
                if status.phase in INACTIVE_PHASES and all(other.reachable for other in others):
                    return True
        return False
