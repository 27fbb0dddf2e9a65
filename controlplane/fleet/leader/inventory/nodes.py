"""The leader's node table: registration, liveness and event history."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import Enum

from akv.v1 import agent_pb2 as pb
from controlplane.base.backoff import Clock
from controlplane.base.logging import get_logger
from controlplane.base.request_errors import NotFound
from controlplane.fleet.catalogue import NodeRecord
from controlplane.fleet.leader.inventory.facts import (
    FactChange,
    NodeFacts,
    apply_heartbeat,
    from_register,
    link_changes,
)

MAX_EVENTS = 100

log = get_logger("fleet-inventory")


class Admission(Enum):
    ADMITTED = "admitted"
    DUPLICATE = "duplicate"
    STALE = "stale incarnation"


@dataclass(slots=True)
class SequenceFilter:
    """Rejects duplicate and reordered messages, and messages from an earlier agent process.

    `incarnation` increases with each start of the node's agent, and `sequence` with each message.
    """

    incarnation: int = 0
    sequence: int = 0

    def register(self, incarnation: int, sequence: int, *, dead: bool = False) -> Admission:
        """Classify a Register message, and record its incarnation and sequence number if it is admitted.

        Pass `dead` if the node is lost. An older incarnation is then admitted, so that an agent that lost its
        state can rejoin.
        """
        if incarnation < self.incarnation and not dead:
            return Admission.STALE
        if incarnation == self.incarnation and sequence <= self.sequence:
            return Admission.DUPLICATE
        self.incarnation, self.sequence = incarnation, sequence
        return Admission.ADMITTED

    def message(self, incarnation: int, sequence: int) -> Admission:
        """Classify a message other than Register, and record its sequence number if it is admitted."""
        if incarnation != self.incarnation:
            return Admission.STALE
        if sequence <= self.sequence:
            return Admission.DUPLICATE
        self.sequence = sequence
        return Admission.ADMITTED


class NodeState(Enum):
    """Node liveness. EXPECTED nodes are recorded in etcd but have not registered with this leader."""

    READY = "ready"
    SUSPECT = "suspect"
    LOST = "lost"
    EXPECTED = "expected"


@dataclass(frozen=True, slots=True)
class FleetTimeouts:
    """Fleet timeouts in seconds."""

    heartbeat: float = 5.0  # interval that agents must use
    suspect: float = 15.0  # silence after which a node gets no new shards
    lost: float = 120.0  # silence after which a node's shards are rescheduled
    grace: float = 60.0  # time a new leader waits for known nodes before scheduling
    write: float = 30.0  # time a blocked write may take before its stream is closed


def node_state(last_seen: float | None, term_start: float, now: float, timeouts: FleetTimeouts) -> NodeState:
    """Derive a node's liveness from the time since its last message. Times are monotonic seconds.

    `last_seen` is None if this leader has received nothing from the node. The silence then counts from
    `term_start`.
    """
    silence = now - (term_start if last_seen is None else last_seen)
    if silence >= timeouts.lost:
        return NodeState.LOST
    if last_seen is None:
        return NodeState.EXPECTED
    return NodeState.SUSPECT if silence >= timeouts.suspect else NodeState.READY


@dataclass(frozen=True, slots=True)
class NodeEvent:
    """A change with its time in Unix seconds, for display."""

    at: float
    change: FactChange


@dataclass(slots=True)
class Node:
    """One node. `last_seen` is monotonic and drives liveness; `last_seen_at` is Unix time, for display."""

    node_id: str
    sequence_filter: SequenceFilter = field(default_factory=SequenceFilter)
    facts: NodeFacts | None = None
    last_seen: float | None = None
    last_seen_at: float = 0.0
    draining: bool = False
    state: NodeState = NodeState.EXPECTED
    events: deque[NodeEvent] = field(default_factory=lambda: deque(maxlen=MAX_EVENTS))

    @property
    def record(self) -> NodeRecord:
        """The part of the node's state that is stored in etcd."""
        return NodeRecord(
            self.node_id, self.sequence_filter.incarnation, self.draining, self.state is NodeState.LOST
        )


class Inventory:
    """All nodes known during one leadership term.

    Args:
        timeouts: Liveness timeouts.
        on_change: Called after any change that affects scheduling.
        on_event: Called with the node ID and the change, for every node event.
        clock: Monotonic time in seconds.
        wall: Unix time in seconds.
    """

    def __init__(
        self,
        timeouts: FleetTimeouts,
        *,
        on_change: Callable[[], None] = lambda: None,
        on_event: Callable[[str, FactChange], None] = lambda node_id, change: None,
        clock: Clock = time.monotonic,
        wall: Clock = time.time,
    ) -> None:
        self.timeouts = timeouts
        self._on_change = on_change
        self._on_event = on_event
        self._clock = clock
        self._wall = wall
        self._term_start = clock()
        self.nodes: dict[str, Node] = {}

    def require(self, node_id: str) -> Node:
        """Return a node, or raise NotFound."""
        if node_id not in self.nodes:
            raise NotFound(f"there is no node {node_id[:80]!r}: see clustercli fleet nodes")
        return self.nodes[node_id]

    def expect(self, records: Iterable[NodeRecord]) -> None:
        """Load the nodes recorded by earlier leaders."""
        for record in records:
            node = Node(record.node_id, SequenceFilter(record.incarnation), draining=record.draining)
            if record.lost:
                node.state = NodeState.LOST
            self.nodes[record.node_id] = node

    def register(self, register: pb.Register, sequence: int) -> Admission:
        """Replace the node's reported hardware and software, unless the message is stale or a duplicate."""
        node = self.nodes.get(register.node_id) or Node(register.node_id)
        dead = node.state is NodeState.LOST
        verdict = node.sequence_filter.register(register.incarnation, sequence, dead=dead)
        if verdict is not Admission.ADMITTED:
            return verdict
        self.nodes[register.node_id] = node
        for change in link_changes(node.facts.ports if node.facts else (), register.ib_ports.ports):
            self._record_event(node, change)
        node.facts = from_register(register, self._clock())
        self.touch(node)
        self._record_event(
            node, FactChange("registered", register.agent_version, "", str(register.incarnation))
        )
        self._on_change()
        return verdict

    def heartbeat(self, node: Node, heartbeat: pb.Heartbeat) -> None:
        if node.facts is None:
            return
        before = node.facts
        node.facts, changes = apply_heartbeat(before, heartbeat, self._clock())
        for change in changes:
            self._record_event(node, change)
        if changes or node.facts.gpus != before.gpus:
            self._on_change()

    def touch(self, node: Node) -> None:
        """Record that a message arrived from the node."""
        node.last_seen, node.last_seen_at = self._clock(), self._wall()
        if node.state is not NodeState.READY:
            self._set_state(node, NodeState.READY)

    def expire(self) -> list[str]:
        """Update each node's liveness, and return the IDs of newly lost nodes."""
        now, lost = self._clock(), []
        for node in self.nodes.values():
            if node.last_seen is None and node.state is NodeState.LOST:
                continue
            state = node_state(node.last_seen, self._term_start, now, self.timeouts)
            if state is not node.state:
                self._set_state(node, state)
                lost += [node.node_id] if state is NodeState.LOST else []
        return lost

    def awaited(self) -> list[str]:
        """Return the nodes that are recorded in etcd but have not yet registered with this leader.

        Lost nodes are omitted. The list is empty once this leader has led for `timeouts.grace` seconds.
        """
        if self._clock() - self._term_start >= self.timeouts.grace:
            return []
        return sorted(n.node_id for n in self.nodes.values() if n.state is NodeState.EXPECTED)

    def _set_state(self, node: Node, state: NodeState) -> None:
        self._record_event(
            node,
            FactChange(state.value, "", node.state.value, state.value, warn=state is not NodeState.READY),
        )
        node.state = state
        self._on_change()

    def _record_event(self, node: Node, change: FactChange) -> None:
        node.events.append(NodeEvent(self._wall(), change))
        self._on_event(node.node_id, change)
        (log.warning if change.warn else log.info)(
            "node " + change.kind,
            node=node.node_id,
            subject=change.subject,
            before=change.before,
            after=change.after,
        )
