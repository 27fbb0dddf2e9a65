"""Conversions between the leader's state and FleetService messages."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import asdict
from itertools import islice

from pydantic import TypeAdapter

from akv.v1 import agent_pb2, fleet_pb2
from controlplane.base.addresses import HostPort
from controlplane.fleet.catalogue import Assignment, ModelSpec, Placement, Profile
from controlplane.fleet.leader.inventory.facts import NodeFacts
from controlplane.fleet.leader.inventory.nodes import Node, NodeState
from controlplane.fleet.leader.scheduler.lifecycle import MAX_OUTPUT_LINES, Phase, ShardStatus
from controlplane.fleet.leader.scheduler.reconciler import is_usable
from controlplane.fleet.leader.term import LeaderTerm

_NODE_STATES = {
    NodeState.READY: fleet_pb2.NODE_STATE_READY,
    NodeState.SUSPECT: fleet_pb2.NODE_STATE_SUSPECT,
    NodeState.LOST: fleet_pb2.NODE_STATE_LOST,
    NodeState.EXPECTED: fleet_pb2.NODE_STATE_EXPECTED,
}
_SHARD_STATES = {
    Phase.PENDING: agent_pb2.SHARD_STATE_UNSPECIFIED,
    Phase.UNKNOWN: agent_pb2.SHARD_STATE_UNSPECIFIED,
    Phase.STARTING: agent_pb2.SHARD_STATE_STARTING,
    Phase.RUNNING: agent_pb2.SHARD_STATE_RUNNING,
    Phase.DRAINING: agent_pb2.SHARD_STATE_DRAINING,
    Phase.ABORTING: agent_pb2.SHARD_STATE_FAILED,
    Phase.STOPPED: agent_pb2.SHARD_STATE_STOPPED,
    Phase.FAILED: agent_pb2.SHARD_STATE_FAILED,
}
# Limits on the engine output in a shard list: the lines per shard, and the total size. The list must fit into
# one gRPC message.
LISTED_LINES = 10
LISTED_CHARACTERS = 1 << 20
# Limits for the lists and strings in a NodeSummary.
MAX_SUMMARY_ITEMS = 16
MAX_NAME_CHARS = 64
MAX_PROBLEM_CHARS = 300
_PROFILE = TypeAdapter(Profile)


PlacementsByNode = Mapping[str, Sequence[Placement]]


def placements_by_node(term: LeaderTerm) -> PlacementsByNode:
    placements: dict[str, list[Placement]] = {}
    for assignment in term.store.records.assignments.values():
        for placement in assignment.placements:
            placements.setdefault(placement.node_id, []).append(placement)
    return placements


def node_summary(term: LeaderTerm, node: Node, placements: PlacementsByNode) -> fleet_pb2.NodeSummary:
    on_node = placements.get(node.node_id, [])
    taken = {uuid for placement in on_node for uuid in placement.gpu_uuids} | term.shards.unclaimed_gpus(
        node.node_id
    )
    summary = fleet_pb2.NodeSummary(
        node_id=node.node_id,
        state=_NODE_STATES[node.state],
        connected=term.connections.is_open(node.node_id),
        draining=node.draining,
        shards=len(on_node),
        last_seen_at=node.last_seen_at,
    )
    if node.facts is not None:
        facts = node.facts
        summary.agent_version = facts.register.agent_version[:MAX_NAME_CHARS]
        summary.gpus = len(facts.gpus)
        sick = facts.sick_gpus
        summary.gpus_free = sum(
            is_usable(gpu, sick, frozenset()) and gpu.uuid not in taken for gpu in facts.gpus
        )
        summary.gpus_unhealthy = len(sick)
        summary.memory_total_bytes = facts.memory_total
        summary.fabrics.extend(_truncate(facts.fabric_names, MAX_NAME_CHARS))
        summary.engines.update(
            {name[:MAX_NAME_CHARS]: facts.engines[name][:MAX_NAME_CHARS] for name in _truncate(facts.engines)}
        )
        unclaimed = ", ".join(_truncate(sorted(term.shards.unclaimed_shards(node.node_id))))
        stopping = [f"unclaimed shards have not stopped: {unclaimed}"] if unclaimed else []
        summary.problems.extend(_truncate([*stopping, *_problems(facts)], MAX_PROBLEM_CHARS))
    return summary


def _truncate(items: Iterable[str], max_chars: int | None = None) -> list[str]:
    """Cap the number and length of strings, so that one node cannot make ListNodes too large to send."""
    return [item[:max_chars] for item in islice(items, MAX_SUMMARY_ITEMS)]


def _problems(facts: NodeFacts) -> list[str]:
    reported = [f"gpu {p.gpu_index}: {p.text}" if p.HasField("gpu_index") else p.text for p in facts.problems]
    if facts.register.gateway.error:
        reported.append(facts.register.gateway.error)
    return [*reported, *(f"gpu {gpu.index}: {text}" for gpu in facts.gpus for text in gpu.problems)]


def node_details(term: LeaderTerm, node: Node) -> fleet_pb2.GetNodeResponse:
    response = fleet_pb2.GetNodeResponse(
        summary=node_summary(term, node, placements_by_node(term)),
        incarnation=node.sequence_filter.incarnation,
        shards=shards(term, lines=MAX_OUTPUT_LINES, node=node.node_id),
        events=[
            fleet_pb2.NodeEvent(
                at=event.at,
                kind=event.change.kind,
                subject=event.change.subject,
                before=event.change.before,
                after=event.change.after,
            )
            for event in node.events
        ],
    )
    if node.facts is not None:
        response.node.CopyFrom(_current_register(node.facts))
        if node.facts.load is not None:
            response.load.CopyFrom(node.facts.load)
        for (hca, port), rate in sorted(node.facts.rates.items()):
            response.rates.add(
                hca=hca,
                port=port,
                transmit_bytes_per_second=rate.transmit,
                receive_bytes_per_second=rate.receive,
            )
    return response


def _current_register(facts: NodeFacts) -> agent_pb2.Register:
    """Build a Register that includes the changes from later heartbeats, but omits the node's shards."""
    register = agent_pb2.Register()
    register.CopyFrom(facts.register)
    for part in ("gpus", "problems", "storage", "weights", "engines", "provision", "ib_ports", "fabrics"):
        register.ClearField(part)
    register.ClearField("running_shards")
    register.gpus.extend(facts.gpus)
    register.problems.extend(facts.problems)
    register.memory_total_bytes = facts.memory_total
    register.storage.file_systems.extend(facts.storage)
    register.weights.weights.extend(facts.weights)
    register.engines.versions.update(facts.engines)
    register.provision.engines.extend(facts.provision)
    register.ib_ports.ports.extend(facts.ports)
    register.fabrics.fabrics.extend(facts.fabrics)
    register.imex.CopyFrom(facts.imex)
    return register


def shards(
    term: LeaderTerm, model: str = "", lines: int = LISTED_LINES, node: str = ""
) -> list[fleet_pb2.Shard]:
    """List shards, optionally filtered by model or node, each with up to `lines` lines of output."""
    matches = [
        (assignment, placement)
        for _, assignment in sorted(term.store.records.assignments.items())
        if model in {"", assignment.model}
        for placement in assignment.placements
        if node in {"", placement.node_id}
    ]
    max_chars = LISTED_CHARACTERS // max(1, len(matches))
    return [_shard(term, assignment, placement, lines, max_chars) for assignment, placement in matches]


def tail_lines(output: Sequence[str], lines: int, max_chars: int) -> list[str]:
    """Return the last `lines` lines, dropping the oldest if their total size exceeds `max_chars`."""
    kept: list[str] = []
    for line in reversed(output[-lines:]):
        max_chars -= len(line.encode())
        if max_chars < 0:
            break
        kept.append(line)
    return kept[::-1]


def _shard(
    term: LeaderTerm, assignment: Assignment, placement: Placement, lines: int, max_chars: int
) -> fleet_pb2.Shard:
    status = term.shards.statuses[placement.shard_id]
    now = term.clock()
    reason = _reason(assignment, status, term.reconciler.node_exclusions.get(assignment.replica_id, ()))
    gateway_error = _gateway_error(term, placement.node_id) if assignment.profile.gateway else ""
    shard = fleet_pb2.Shard(
        shard_id=placement.shard_id,
        replica_id=assignment.replica_id,
        model=assignment.model,
        profile=assignment.profile.name,
        node_id=placement.node_id,
        state=_SHARD_STATES[status.phase],
        generation=placement.generation,
        gpu_uuids=placement.gpu_uuids,
        address=_address(term, placement, status),
        reason="; ".join(filter(None, (reason, gateway_error))),
        failures=status.failures,
        retry_in_seconds=max(0.0, status.retry_at - now) if status.phase is Phase.FAILED else 0.0,
        since=term.wall() - (now - status.since),
        last_output=tail_lines(status.last_output, lines, max_chars),
        exit_code=status.exit_code,
    )
    if status.progress is not None:
        shard.progress.CopyFrom(status.progress)
    return shard


def _gateway_error(term: LeaderTerm, node_id: str) -> str:
    node = term.inventory.nodes.get(node_id)
    if node is None or node.facts is None:
        return ""
    return node.facts.register.gateway.error[:MAX_PROBLEM_CHARS]


def _address(term: LeaderTerm, placement: Placement, status: ShardStatus) -> str:
    node = term.inventory.nodes.get(placement.node_id)
    if status.phase not in {Phase.RUNNING, Phase.DRAINING} or not status.port or node is None:
        return ""
    host = node.facts.register.address if node.facts is not None else ""
    return str(HostPort(host, status.port))


def _reason(assignment: Assignment, status: ShardStatus, excluded: Collection[str]) -> str:
    defaults = {Phase.PENDING: "not started yet", Phase.UNKNOWN: "waiting for its node to register"}
    reason = status.reason or defaults.get(status.phase, "")
    evicting = f"evicting: {assignment.eviction_reason}" if assignment.eviction_reason else ""
    moved = (
        f"rescheduled after repeated failures on {', '.join(sorted(excluded))}"
        if excluded and not evicting
        else ""
    )
    return "; ".join(filter(None, (evicting, moved, reason)))


def model_message(spec: ModelSpec) -> fleet_pb2.Model:
    return fleet_pb2.Model(**asdict(spec))


def read_model(message: fleet_pb2.Model) -> ModelSpec:
    profiles = tuple(map(_read_profile, message.profiles))
    return ModelSpec(message.name, message.replicas, profiles)


def _read_profile(message: fleet_pb2.Profile) -> Profile:
    """Convert a Profile message, using defaults for unset fields. `check_model` checks the ranges later."""
    fields = {field.name: value for field, value in message.ListFields()}
    return _PROFILE.validate_python({"name": message.name, "engine": message.engine, **fields})
