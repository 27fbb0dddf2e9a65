"""Periodic topology scans of InfiniBand fabrics.

A fabric looks the same from every port, so only its first node by name runs the scan.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from akv.v1 import agent_pb2
from akv.v1 import fleet_pb2 as pb

from controlplane.base.backoff import Clock
from controlplane.base.logging import get_logger
from controlplane.base.request_errors import RequestError
from controlplane.fleet.agents.connections import Connections
from controlplane.fleet.agents.requests import AgentRequests
from controlplane.fleet.fabric.rails import ACTIVE, ETHERNET
from controlplane.fleet.inventory.nodes import Inventory, NodeState

# Gives agents time to register with a new leader.
INITIAL_DELAY_SECONDS = 30.0
INTERVAL_SECONDS = 300.0
MAX_FABRICS = 64

log = get_logger("fleet-scans")


@dataclass(frozen=True, slots=True)
class ScanTarget:
    fabric: str
    node_id: str
    port: agent_pb2.IbPort


class FabricScanner:
    """Keeps the latest scan of each fabric in `maps`. `wall` returns Unix time. Delays are in seconds."""

    def __init__(
        self,
        inventory: Inventory,
        connections: Connections,
        requests: AgentRequests,
        wall: Clock,
        *,
        initial_delay: float = INITIAL_DELAY_SECONDS,
        interval: float = INTERVAL_SECONDS,
    ) -> None:
        self._inventory = inventory
        self._connections = connections
        self._requests = requests
        self._wall = wall
        self._initial_delay = initial_delay
        self._interval = interval
        self.maps: dict[str, pb.FabricMap] = {}

    async def run(self) -> None:
        """Scan until cancelled."""
        await asyncio.sleep(self._initial_delay)
        while True:
            await self.scan_all()
            await asyncio.sleep(self._interval)

    async def scan_all(self) -> None:
        """Scan each fabric in turn, and drop the results for fabrics that no longer exist."""
        targets = scan_targets(self._nodes_with_ports())
        self.maps = {
            target.fabric: self.maps[target.fabric] for target in targets if target.fabric in self.maps
        }
        for target in targets:
            self.maps[target.fabric] = await self._scan(target)

    async def _scan(self, target: ScanTarget) -> pb.FabricMap:
        hca, number = target.port.hca, target.port.port
        fabric_map = pb.FabricMap(
            fabric=target.fabric, node_id=target.node_id, hca=hca, port=number, at=self._wall()
        )
        try:
            response = await self._requests.scan_fabric(target.node_id, hca, number)
        except RequestError as error:
            fabric_map.error = str(error)
            log.warning(
                "could not map a fabric", fabric=target.fabric, node=target.node_id, reason=fabric_map.error
            )
        else:
            fabric_map.output, fabric_map.duration_seconds = response.output, response.duration_seconds
            _count_devices(fabric_map)
        return fabric_map

    def _nodes_with_ports(self) -> Iterator[tuple[str, Iterable[agent_pb2.IbPort]]]:
        """Yield the ready nodes that support scans, sorted by name."""
        for name, node in sorted(self._inventory.nodes.items()):
            if node.state is not NodeState.READY or node.facts is None or not self._connections.is_open(name):
                continue
            if "fabric-scan" in self._connections.get(name).features:
                yield name, node.facts.ports


def scan_targets(nodes: Iterable[tuple[str, Iterable[agent_pb2.IbPort]]]) -> list[ScanTarget]:
    """Choose the first active InfiniBand port on each fabric."""
    targets: dict[str, ScanTarget] = {}
    for name, ports in nodes:
        for port in ports:
            fabric = fabric_key(port)
            if port.link_layer != ETHERNET and port.state == ACTIVE and fabric not in targets:
                targets[fabric] = ScanTarget(fabric, name, port)
    return [targets[fabric] for fabric in sorted(targets)][:MAX_FABRICS]


def _count_devices(fabric_map: pb.FabricMap) -> None:
    """Count devices by type. Each ibnetdiscover record starts with its device type."""
    kinds = Counter(line.split(None, 1)[0] for line in fabric_map.output.splitlines() if line.strip())
    fabric_map.switches, fabric_map.adapters, fabric_map.routers = kinds["Switch"], kinds["Ca"], kinds["Rt"]


def fabric_key(port: agent_pb2.IbPort) -> str:
    """Identify a fabric by its master subnet manager, because subnet prefixes are often identical."""
    return port.sm_guid or f"ib-{port.gid_prefix}"
