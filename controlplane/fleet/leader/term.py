"""The fleet's in-memory state for one leadership term, and dispatch of agent messages."""

from __future__ import annotations

import asyncio
import copy
import time
from collections.abc import Callable
from typing import Any

from akv.v1 import agent_pb2 as pb
from controlplane.base.backoff import Clock
from controlplane.base.logging import get_logger
from controlplane.base.request_errors import InvalidRequest, RequestError
from controlplane.fleet.leader.agents import limits
from controlplane.fleet.leader.agents.connections import Connection, Connections, DisconnectReason
from controlplane.fleet.leader.agents.requests import AgentRequests
from controlplane.fleet.leader.fabric.scanner import FabricScanner
from controlplane.fleet.leader.inventory.facts import FactChange, NodeFacts, check_register
from controlplane.fleet.leader.inventory.nodes import Admission, FleetTimeouts, Inventory, Node
from controlplane.fleet.leader.scheduler.reconciler import Reconciler
from controlplane.fleet.leader.scheduler.shards import ShardTracker
from controlplane.fleet.leader.store import FleetStore
from controlplane.model.events import RecordEvent

log = get_logger("fleet")


class LeaderTerm:
    """Owns the inventory, connections and scheduler. Discarded when leadership is lost.

    `clock` is monotonic and `wall` is Unix time.
    """

    def __init__(
        self,
        store: FleetStore,
        timeouts: FleetTimeouts,
        *,
        record_event: RecordEvent = lambda kind, subject, text: None,
        clock: Clock = time.monotonic,
        wall: Clock = time.time,
    ) -> None:
        self.store = store
        self.timeouts = timeouts
        self.clock = clock
        self.wall = wall
        self.wake = asyncio.Event()
        # Serializes read-modify-write updates of models.
        self.catalogue_lock = asyncio.Lock()
        self.budgets = limits.Budgets(limits.UNITS_PER_SECOND, limits.BURST_UNITS)
        self.inventory = Inventory(
            timeouts, on_change=self.wake.set, on_event=self._on_node_event, clock=clock, wall=wall
        )
        self.connections = Connections()
        self.requests = AgentRequests(self.connections)
        self.scanner = FabricScanner(
            self.inventory, self.connections, self.requests, store, record_event, clock
        )
        self.shards = ShardTracker(clock, self.wake.set)
        self.reconciler = Reconciler(
            store, self.inventory, self.connections, self.shards, self.wake, clock, wall
        )
        self._handlers: dict[str, Callable[[Node, Any], None]] = {
            "heartbeat": self.inventory.heartbeat,
            "shard_event": self._on_shard_event,
            "shard_progress": lambda node, progress: self.shards.on_progress(node.node_id, progress),
            "command_response": self._on_command_response,
            "logs_response": self._on_response,
            "fabric_scan_response": self._on_response,
            "fabric_test_listening": self._on_response,
            "fabric_test_response": self._on_response,
            "doctor_response": self._on_response,
            "remove_weights_response": self._on_response,
        }

    async def open(self) -> None:
        """Load the state recorded by earlier leaders.

        Raises:
            StoreError: etcd is unavailable.
        """
        await self.store.load()
        for problem in self.store.records.problems:
            log.error("fleet record ignored", problem=problem)
        self.inventory.expect(self.store.records.nodes.values())
        self.shards.assign(self.store.records.assignments.values())
        self.reconciler.load_node_exclusions()
        self.scanner.load()

    def close(self, reason: DisconnectReason) -> None:
        self.connections.close_all(reason)

    async def throttle(self, node_id: str) -> None:
        """Wait until the node's rate limit allows its next message to be read.

        While the leader does not read, gRPC flow control applies backpressure to the agent.
        """
        while delay := self.budgets.delay(node_id):  # noqa: ASYNC110 - other streams may charge the budget
            await asyncio.sleep(delay)

    def accept(self, node_id: str, message: pb.AgentMessage) -> pb.AgentMessage:
        """Count a message against the node's rate limit, and return it truncated to the size limits."""
        started, size = time.thread_time(), message.ByteSize()
        if exceeded := limits.truncate(message):
            log.warning("agent message truncated", node=node_id, fields=exceeded)
        # The CPU time of `truncate` estimates the cost of processing the message, because both grow with the
        # number of fields.
        units = size / limits.BYTES_PER_UNIT + (time.thread_time() - started) / limits.CPU_SECONDS_PER_UNIT
        self.budgets.charge(node_id, 1 + units + len(message.register.running_shards))
        # Copy a large message. A reference to any part of the original would keep its whole allocation in
        # memory, including the data that `truncate` removed.
        return copy.deepcopy(message) if size > limits.BYTES_PER_UNIT else message

    def register(self, register: pb.Register, sequence: int) -> Admission:
        """Add the node of a new stream to the inventory, unless the Register is stale or a duplicate."""
        node = self.inventory.nodes.get(register.node_id)
        restarted = node is not None and node.sequence_filter.incarnation != register.incarnation
        verdict = self.inventory.register(register, sequence)
        if restarted and verdict is Admission.ADMITTED:
            self.budgets.charge(register.node_id, limits.INCARNATION_UNITS)
        return verdict

    def attach(self, connection: Connection, register: pb.Register) -> None:
        """Attach a registered stream, update its shards' statuses, and stop shards without an assignment."""
        self.connections.attach(connection)
        self.reconciler.on_reconnect(connection.node_id)
        for unclaimed in self.shards.adopt(connection.node_id, register.running_shards):
            self.reconciler.stop_unclaimed(unclaimed)
        self.wake.set()

    def provision(self, facts: NodeFacts) -> pb.Provision:
        """List the desired engines that the node can install. An empty list cancels pending installs."""
        return pb.Provision(
            engines=[
                pb.DesiredEngine(engine=desired.engine, version=desired.version, variant=desired.variant)
                for desired in self.store.records.engines
                if desired.engine in facts.installable
            ]
        )

    def provision_all(self) -> None:
        """Send the list of desired engines to all connected nodes. Other nodes receive it on registration."""
        for node_id in self.connections.nodes():
            facts = self.inventory.nodes[node_id].facts
            if facts is None:
                continue
            try:
                self.connections.send(node_id, pb.LeaderMessage(provision=self.provision(facts)))
            except RequestError as error:
                log.warning("cannot send desired engines", node=node_id, reason=str(error))

    def handle(self, connection: Connection, message: pb.AgentMessage) -> None:
        """Dispatch an agent message, unless it is stale or a duplicate."""
        if connection.closed.done():
            return  # the stream is closing
        node = self.inventory.nodes[connection.node_id]
        kind = message.WhichOneof("message")
        if kind == "register":
            self._register_again(connection, message)
            return
        verdict = node.sequence_filter.message(connection.incarnation, message.sequence)
        if verdict is not Admission.ADMITTED:
            log.warning("message dropped", node=node.node_id, kind=kind, verdict=verdict.value)
            return
        self.inventory.touch(node)
        if kind is None:
            log.info("unknown message type ignored", node=node.node_id)
        else:
            self._handlers[kind](node, getattr(message, kind))

    def _register_again(self, connection: Connection, message: pb.AgentMessage) -> None:
        """Refresh the inventory from a later Register on an open stream, ignoring its list of shards."""
        register = message.register
        if (register.node_id, register.incarnation) != (connection.node_id, connection.incarnation):
            raise InvalidRequest(
                f"a stream cannot change its node or incarnation: it belongs to {connection.node_id}, "
                f"but {register.node_id[:80]!r} registered on it"
            )
        check_register(register)
        verdict = self.inventory.register(register, message.sequence)
        if verdict is not Admission.ADMITTED:
            log.warning("message dropped", node=register.node_id, kind="register", verdict=verdict.value)

    def _on_node_event(self, node_id: str, change: FactChange) -> None:
        self.budgets.charge(node_id, 1)  # every event is logged, so events count towards the rate limit
        self.scanner.on_node_event(node_id, change)

    def _on_shard_event(self, node: Node, event: pb.ShardEvent) -> None:
        unclaimed = self.shards.on_event(node.node_id, event)
        if unclaimed is not None:
            self.reconciler.stop_unclaimed(unclaimed)

    def _on_command_response(self, node: Node, response: pb.CommandResponse) -> None:
        self.reconciler.on_command_response(node.node_id, response.request_id, response.error, response.gone)

    def _on_response(self, node: Node, response: Any) -> None:
        self.requests.on_response(node.node_id, response)
