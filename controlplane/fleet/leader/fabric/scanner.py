"""Scans the InfiniBand fabrics periodically, and turns changes of any fabric into cluster events.

A scan from any port discovers the whole fabric. Each round of scans therefore skips the ports that an earlier
scan in that round has discovered.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice

from akv.v1 import agent_pb2 as pb
from controlplane.base.backoff import Clock
from controlplane.base.logging import get_logger
from controlplane.base.request_errors import NotFound, RequestError
from controlplane.base.tasks import wait_for_event
from controlplane.etcd.errors import StoreError
from controlplane.fleet.leader.agents.connections import Connections
from controlplane.fleet.leader.agents.limits import Budgets, truncate
from controlplane.fleet.leader.agents.requests import SCAN_SECONDS, AgentRequests
from controlplane.fleet.leader.fabric import topology
from controlplane.fleet.leader.fabric.rails import ACTIVE, ETHERNET
from controlplane.fleet.leader.fabric.topology import FabricState
from controlplane.fleet.leader.inventory.facts import FactChange
from controlplane.fleet.leader.inventory.nodes import Inventory, NodeState
from controlplane.fleet.leader.store import FleetStore
from controlplane.model.alarm_names import ClusterAlarm
from controlplane.model.alarms import Alarm
from controlplane.model.events import RecordEvent

# Delay before each round of scans, so that agents can register with a new leader and a changed fabric can
# settle.
SETTLE_SECONDS = 30.0
INTERVAL_SECONDS = 300.0
MAX_FABRICS = 64
# Per-node limits: the new fabrics that a node may report during a leadership term, and the scans that it runs
# in one round. Further fabrics must be scanned from other nodes.
MAX_FABRICS_PER_NODE, MAX_SCANS_PER_NODE = 8, 16
# A round of scans skips a fabric once scans of that fabric have failed on this many nodes. One node may also
# fail at most this many times per fabric and round.
MAX_FAILED_SCANS = 3
# Rate limit for all fabric events, so that a failed switch cannot flood the cluster's event log.
EVENTS_PER_WINDOW, EVENT_WINDOW_SECONDS = 20, 60.0
# Rate limit for one node's events. After a burst of EVENTS_PER_WINDOW events, a node may cause one event per
# NODE_EVENT_SECONDS.
NODE_EVENT_SECONDS = 300.0
MAX_LOGGED_CHANGES = 100

log = get_logger("fleet-scans")


@dataclass(slots=True)
class _Round:
    """One round of scans.

    Attributes:
        scans: By fabric name, the topology that each scanning node reported.
        errors: Failures by port GUID.
        found: The port GUIDs in the scans.
        failures: The number of scans that failed or did not list the scanning port, by the port's
            `_presumed_fabric` and then by node.
        attempts: Scans requested from each node.
        seconds: Time spent waiting for each node.
    """

    scans: dict[str, list[tuple[str, pb.Topology]]] = field(default_factory=lambda: defaultdict(list))
    errors: dict[str, str] = field(default_factory=dict)
    found: set[str] = field(default_factory=set)
    failures: dict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))
    attempts: Counter[str] = field(default_factory=Counter)
    seconds: dict[str, float] = field(default_factory=lambda: defaultdict(float))

    def should_scan(self, node_id: str, port: pb.IbPort) -> bool:
        failures = self.failures[_presumed_fabric(port)]
        return (
            port.port_guid not in self.found
            and max(len(failures), failures[node_id]) < MAX_FAILED_SCANS
            and self.attempts[node_id] < MAX_SCANS_PER_NODE
            and self.seconds[node_id] < SCAN_SECONDS
        )


def _presumed_fabric(port: pb.IbPort) -> str:
    return port.sm_guid or port.fabric


class FabricScanner:
    """Tracks the InfiniBand fabrics during one leadership term.

    Attributes:
        fabrics: State by fabric name.
        missed: Fabrics that the latest `scan_all` did not reach.
        errors: The failures of the latest `scan_all`, by the GUID of the port that was tried.
    """

    def __init__(
        self,
        inventory: Inventory,
        connections: Connections,
        requests: AgentRequests,
        store: FleetStore,
        record_event: RecordEvent,
        clock: Clock,
    ) -> None:
        self._inventory = inventory
        self._connections = connections
        self._requests = requests
        self._store = store
        self._record_event = record_event
        self._clock = clock
        self._lock = asyncio.Lock()
        self._changed = asyncio.Event()
        self._window_end, self._window_events = clock(), 0
        self._node_events = Budgets(1 / NODE_EVENT_SECONDS, EVENTS_PER_WINDOW, clock)
        self._added_by: dict[str, str] = {}  # fabric name -> node ID
        self.fabrics: dict[str, FabricState] = {}
        self.missed: set[str] = set()
        self.errors: dict[str, str] = {}

    def load(self) -> None:
        """Restore the fabrics that earlier leaders recorded in etcd."""
        self.fabrics = {
            name: topology.from_record(record) for name, record in self._store.records.fabrics.items()
        }

    async def run(self) -> None:
        """Scan until cancelled."""
        while True:
            await asyncio.sleep(SETTLE_SECONDS)
            self._changed.clear()
            await self.scan_all()
            await wait_for_event(self._changed, INTERVAL_SECONDS - SETTLE_SECONDS)

    def on_node_event(self, node_id: str, change: FactChange) -> None:
        """Record a port change as a cluster event, and scan early if a fabric may have changed."""
        if change.kind == "port":
            self._report(node_id, node_id, f"port {change.subject} is {change.after} (was {change.before})")
        if change.kind in {"port", "subnet-manager", "registered"}:
            self._changed.set()

    def alarms(self) -> Iterator[Alarm]:
        """Yield one alarm for each fabric that has lost or degraded links."""
        for name, state in self.fabrics.items():
            links = Counter(link.state for link in state.topology.links)
            if links[topology.UP] < links.total():
                text = f"links lost: {links[topology.LOST]}, degraded: {links[topology.DEGRADED]}"
                remedy = f"see clustercli fleet fabrics show {name}"
                yield Alarm("warning", ClusterAlarm.FABRIC_LINKS, name, text, remedy)

    async def scan_all(self) -> None:
        """Scan every fabric. A fabric that cannot be scanned keeps its last state."""
        async with self._lock:
            current = _Round()
            for node_id, port in list(self._active_ports()):
                if current.should_scan(node_id, port):
                    await self._scan(current, node_id, port)
            self.errors, self.missed = current.errors, self.fabrics.keys() - current.scans.keys()
            for name, parts in current.scans.items():
                if name in self.fabrics or len(self.fabrics) < MAX_FABRICS:
                    merged = topology.merge([scan for _, scan in parts])
                    if len(parts) > 1:
                        truncate(merged)
                    await self._update(parts[0][0], name, merged)

    async def forget(self, name: str) -> None:
        """Discard a fabric's history.

        Raises:
            NotFound: No scanned fabric has this name.
            StoreError: The fabric's record could not be deleted from etcd.
        """
        async with self._lock:
            if name not in self.fabrics:
                raise NotFound(
                    f"there is no scanned InfiniBand fabric {name[:80]!r}: see clustercli fleet fabrics"
                )
            await self._store.delete_fabric(name)
            del self.fabrics[name]
            self._added_by.pop(name, None)
        self._record_event("fabric", name, "was forgotten by an administrator")
        self._changed.set()

    async def _scan(self, current: _Round, node_id: str, port: pb.IbPort) -> None:
        """Scan from one port, and add the outcome to the round."""
        started = self._clock()
        try:
            scan = (await self._requests.scan_fabric(node_id, port.hca, port.port)).topology
            current.scans[self._fabric_name(node_id, scan)].append((node_id, scan))
            current.found |= topology.port_guids(scan)
        except RequestError as error:
            log.warning("could not map a fabric", fabric=port.fabric, node=node_id, reason=str(error))
            current.errors[port.port_guid] = str(error)
        current.attempts[node_id] += 1
        current.seconds[node_id] += self._clock() - started
        # The port is missing if the scan failed, or if the port belongs to an SR-IOV virtual function, which
        # scans omit.
        if port.port_guid not in current.found:
            current.failures[_presumed_fabric(port)][node_id] += 1

    def _fabric_name(self, node_id: str, scan: pb.Topology) -> str:
        """Return the name of a scan's fabric, or raise RequestError if the node may add no more fabrics."""
        name = topology.fabric_name(scan, self.fabrics)
        if name not in self.fabrics and name not in self._added_by:
            if Counter(self._added_by.values())[node_id] >= MAX_FABRICS_PER_NODE:
                raise RequestError(f"node {node_id} has already added {MAX_FABRICS_PER_NODE} fabrics")
            self._added_by[name] = node_id
        return name

    async def _update(self, node_id: str, name: str, scan: pb.Topology) -> None:
        before = self.fabrics[name].topology if name in self.fabrics else pb.Topology()
        after = topology.grade_links(before, scan)
        state = self.fabrics[name] = FabricState(topology.identifying_guids(after), after, self._clock())
        for text in islice(topology.changes(before, after), MAX_LOGGED_CHANGES):
            log.warning("fabric changed", fabric=name, change=text)
            self._report(node_id, name, text)
        try:
            await self._store.put_fabric(topology.to_record(name, state))
        except StoreError as error:
            log.warning(
                "cannot record a fabric; retrying after the next scan", fabric=name, reason=str(error)
            )

    def _report(self, node_id: str, subject: str, text: str) -> None:
        """Record a cluster event from a node's report, unless an event rate limit is exceeded."""
        if self._node_events.delay(node_id):
            return
        self._node_events.charge(node_id, 1)
        now = self._clock()
        if now >= self._window_end:
            self._window_end, self._window_events = now + EVENT_WINDOW_SECONDS, 0
        self._window_events += 1
        if self._window_events == EVENTS_PER_WINDOW:
            text += "; further fabric events of this minute are omitted, see clustercli fleet fabrics"
        if self._window_events <= EVENTS_PER_WINDOW:
            self._record_event("fabric", subject, text)

    def _active_ports(self) -> Iterator[tuple[str, pb.IbPort]]:
        """Yield the active InfiniBand ports of the ready nodes, sorted by node."""
        for name, node in sorted(self._inventory.nodes.items()):
            if node.state is not NodeState.READY or node.facts is None or not self._connections.is_open(name):
                continue
            for port in node.facts.ports:
                if port.state == ACTIVE and port.link_layer != ETHERNET:
                    yield name, port
