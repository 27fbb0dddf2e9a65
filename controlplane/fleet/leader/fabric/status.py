"""Builds the list of fabrics from the scans and the ports that agents report."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from akv.v1 import agent_pb2
from akv.v1 import fleet_pb2 as pb
from controlplane.fleet.leader.fabric.rails import ACTIVE, ETHERNET
from controlplane.fleet.leader.fabric.scanner import FabricScanner
from controlplane.fleet.leader.fabric.topology import LOST, UP, FabricState, link_text, port_guids
from controlplane.fleet.leader.inventory.nodes import Node, NodeState

INFINIBAND, ROCE = "InfiniBand", "RoCE"
MAX_PROBLEMS = 32


def list_fabrics(nodes: Iterable[Node], scanner: FabricScanner, now: float) -> list[pb.Fabric]:
    """Return every fabric with its ports, topology and problems. `now` is monotonic, in seconds."""
    fabrics = {name: _scanned_fabric(name, state, now) for name, state in scanner.fabrics.items()}
    # Map each port GUID to its fabric. A recabled port appears in two fabrics, so the loop below gives
    # precedence to the fabric in which the port's link is not lost.
    owners = {guid: name for name, state in scanner.fabrics.items() for guid in port_guids(state.topology)}
    for name in scanner.fabrics.keys() - scanner.missed:
        links = (link for link in fabrics[name].topology.links if link.state != LOST)
        owners |= dict.fromkeys(port_guids(agent_pb2.Topology(links=links)), name)
        owners |= {manager.guid: name for manager in fabrics[name].subnet_managers}
    for node in sorted(nodes, key=lambda node: node.node_id):
        for port in node.facts.ports if node.facts is not None else ():
            if port.state == "DOWN" and not port.subnet and port.port_guid not in owners:
                continue  # the port is unused
            # A scan does not list new ports or virtual functions, so find their fabric by their subnet
            # manager.
            name = owners.get(port.port_guid) or owners.get(port.sm_guid) or port.fabric
            kind = ROCE if port.link_layer == ETHERNET else INFINIBAND
            _add_port(fabrics.setdefault(name, pb.Fabric(name=name, kind=kind)), node, port)
    for fabric in fabrics.values():
        problems = [*_scan_problems(fabric, scanner), *_port_problems(fabric)]
        fabric.problems.extend(problems[:MAX_PROBLEMS])
        if len(problems) > MAX_PROBLEMS:
            fabric.problems.append(f"and {len(problems) - MAX_PROBLEMS} more problems")
        fabric.node_ids.extend(sorted({port.node_id for port in fabric.ports}))
        fabric.adapters = fabric.adapters or len({(port.node_id, port.hca) for port in fabric.ports})
    return [fabrics[name] for name in sorted(fabrics)]


def _scanned_fabric(name: str, state: FabricState, now: float) -> pb.Fabric:
    kinds = Counter(device.kind for device in state.topology.devices)
    return pb.Fabric(
        name=name,
        kind=INFINIBAND,
        switches=kinds["switch"],
        adapters=kinds["adapter"],
        links=sum(link.state != LOST for link in state.topology.links),
        subnet_managers=state.topology.subnet_managers,
        scan_age_seconds=None if state.scanned_at is None else now - state.scanned_at,
        topology=state.topology,
    )


def _add_port(fabric: pb.Fabric, node: Node, port: agent_pb2.IbPort) -> None:
    if port.fabric not in fabric.labels:
        fabric.labels.append(port.fabric)
    fabric.ports.add(
        node_id=node.node_id,
        hca=port.hca,
        port=port.port,
        state=port.state if node.state is NodeState.READY else "UNKNOWN",
        rate_gbps=port.rate_gbps,
        mtu=port.mtu,
        port_guid=port.port_guid,
    )


def _scan_problems(fabric: pb.Fabric, scanner: FabricScanner) -> Iterator[str]:
    if fabric.kind == ROCE:
        return
    errors = (scanner.errors[port.port_guid] for port in fabric.ports if port.port_guid in scanner.errors)
    masters = sum(manager.state == "master" for manager in fabric.subnet_managers)
    if fabric.name in scanner.missed:
        yield next(errors, "the latest scan did not reach the fabric: no ready node has an active port on it")
    elif not fabric.HasField("scan_age_seconds"):
        yield next(errors, "not scanned yet: run clustercli fleet fabrics scan")
    elif fabric.topology.subnet_managers_error:
        yield fabric.topology.subnet_managers_error
    elif masters != 1:
        yield f"{masters} master subnet managers instead of one"
    yield from (link_text(link) for link in fabric.topology.links if link.state != UP)


def _port_problems(fabric: pb.Fabric) -> Iterator[str]:
    largest_mtu = max((port.mtu for port in fabric.ports), default=0)
    for port in fabric.ports:
        name = f"{port.node_id} {port.hca}/{port.port}"
        if port.state != ACTIVE:
            yield f"{name} is {port.state}"
        elif 0 < port.mtu < largest_mtu:
            yield f"{name} has MTU {port.mtu}, while other ports have {largest_mtu}"
