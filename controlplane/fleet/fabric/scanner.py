"""Scans the InfiniBand fabrics periodically, and turns changes of any fabric into cluster events.

A fabric looks the same from every port, so a port is scanned only if no earlier scan of the round found it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, defaultdict
from collections.abc import Iterator

from akv.v1 import agent_pb2 as pb

from controlplane.base.backoff import Clock
from controlplane.base.logging import get_logger
from controlplane.base.request_errors import NotFound, RequestError
from controlplane.fleet.agents.connections import Connections
from controlplane.fleet.agents.requests import AgentRequests
from controlplane.fleet.fabric import topology
from controlplane.fleet.fabric.rails import ACTIVE, ETHERNET
from controlplane.fleet.fabric.topology import FabricState
from controlplane.fleet.inventory.facts import FactChange
from controlplane.fleet.inventory.nodes import Inventory, NodeState
from controlplane.model.alarms import Alarm
from controlplane.model.events import RecordEvent
from controlplane.store.errors import StoreError
from controlplane.store.fleet import FleetStore

# Gives agents time to register with a new leader, and a changed fabric time to settle.
SETTLE_SECONDS = 30.0
INTERVAL_SECONDS = 300.0
MAX_FABRICS = 64
# Ports tried per round among those that appear to be on one fabric.
MAX_FAILED_SCANS = 3
# A failed switch must not push everything else out of the cluster's event log.
EVENTS_PER_WINDOW, EVENT_WINDOW_SECONDS = 20, 60.0

log = get_logger("fleet-scans")


class FabricScanner:
    """Tracks the InfiniBand fabrics during one leadership term.

    Attributes:
        fabrics: State by fabric name.
        missed: Fabrics that the latest round did not reach.
        errors: The latest round's failures, by the GUID of the port that was tried.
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
        self.fabrics: dict[str, FabricState] = {}
        self.missed: set[str] = set()
        self.errors: dict[str, str] = {}

    def load(self) -> None:
        """Take over the fabrics that earlier leaders recorded."""
        self.fabrics = {
            name: topology.from_record(record) for name, record in self._store.records.fabrics.items()
        }

    async def run(self) -> None:
        """Scan until cancelled."""
        while True:
            await asyncio.sleep(SETTLE_SECONDS)
            self._changed.clear()
            await self.scan_all()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(INTERVAL_SECONDS - SETTLE_SECONDS):
                    await self._changed.wait()

    def on_node_event(self, node_id: str, change: FactChange) -> None:
        """Report a port's change, and bring the next scan forward if a fabric may have changed."""
        if change.kind == "port":
            self._report(node_id, f"port {change.subject} is {change.after} (was {change.before})")
        if change.kind in {"port", "subnet-manager", "registered"}:
            self._changed.set()

    def alarms(self) -> Iterator[Alarm]:
        """Yield one alarm for each fabric that has lost or degraded links."""
        for name, state in self.fabrics.items():
            links = Counter(link.state for link in state.topology.links)
            if links[topology.UP] < links.total():
                text = f"links lost: {links[topology.LOST]}, degraded: {links[topology.DEGRADED]}"
                yield Alarm("warning", "fabric-links", name, text, f"see clustercli fabrics {name}")

    async def scan_all(self) -> None:
        """Scan every fabric. One that cannot be scanned keeps its last state."""
        async with self._lock:
            scans, self.errors = await self._collect()
            self.missed = self.fabrics.keys() - scans.keys()
            for name, parts in scans.items():
                if name in self.fabrics or len(self.fabrics) < MAX_FABRICS:
                    await self._update(name, topology.merge(parts))

    async def forget(self, name: str) -> None:
        """Discard a fabric's history. Raises NotFound or StoreError."""
        async with self._lock:
            if name not in self.fabrics:
                raise NotFound(f"there is no scanned InfiniBand fabric {name[:80]!r}: see clustercli fabrics")
            await self._store.delete_fabric(name)
            del self.fabrics[name]
        self._report(name, "was forgotten by an administrator")
        self._changed.set()

    async def _collect(self) -> tuple[dict[str, list[pb.Topology]], dict[str, str]]:
        """Return the scans by fabric name, and the errors by port GUID."""
        scans: dict[str, list[pb.Topology]] = defaultdict(list)
        errors: dict[str, str] = {}
        found: set[str] = set()
        failures: Counter[str] = Counter()
        for node_id, port in list(self._active_ports()):
            group = port.sm_guid or port.fabric
            if port.port_guid in found or failures[group] >= MAX_FAILED_SCANS:
                continue
            try:
                scan = (await self._requests.scan_fabric(node_id, port.hca, port.port)).topology
            except RequestError as error:
                log.warning("could not map a fabric", fabric=port.fabric, node=node_id, reason=str(error))
                errors[port.port_guid] = str(error)
                failures[group] += 1
                continue
            scans[topology.fabric_name(scan, self.fabrics)].append(scan)
            found |= topology.port_guids(scan)
            if port.port_guid not in found:  # scans do not list virtual functions
                failures[group] += 1
        return scans, errors

    async def _update(self, name: str, scan: pb.Topology) -> None:
        before = self.fabrics[name].topology if name in self.fabrics else pb.Topology()
        after = topology.grade_links(before, scan)
        state = self.fabrics[name] = FabricState(topology.identifying_guids(after), after, self._clock())
        for text in topology.changes(before, after):
            log.warning("fabric changed", fabric=name, change=text)
            self._report(name, text)
        try:
            await self._store.put_fabric(topology.to_record(name, state))
        except StoreError as error:
            log.warning(
                "cannot record a fabric; retrying after the next scan", fabric=name, reason=str(error)
            )

    def _report(self, subject: str, text: str) -> None:
        now = self._clock()
        if now >= self._window_end:
            self._window_end, self._window_events = now + EVENT_WINDOW_SECONDS, 0
        self._window_events += 1
        if self._window_events == EVENTS_PER_WINDOW:
            text += "; further fabric events of this minute are omitted, see clustercli fabrics"
        if self._window_events <= EVENTS_PER_WINDOW:
            self._record_event("fabric", subject, text)

    def _active_ports(self) -> Iterator[tuple[str, pb.IbPort]]:
        """Yield the active InfiniBand ports of the ready nodes that support scans, sorted by node."""
        for name, node in sorted(self._inventory.nodes.items()):
            if node.state is not NodeState.READY or node.facts is None or not self._connections.is_open(name):
                continue
            if "fabric-scan" in self._connections.get(name).features:
                yield from (
                    (name, port)
                    for port in node.facts.ports
                    if port.state == ACTIVE and port.link_layer != ETHERNET
                )
