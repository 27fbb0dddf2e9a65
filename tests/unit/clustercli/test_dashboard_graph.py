"""Layout of fabrics that are too large to draw in full, or that have no scan."""

from __future__ import annotations

from akv.v1 import agent_pb2, fleet_pb2
from clustercli.dashboard.graph import fabric_graph


def rows(fabric: fleet_pb2.Fabric) -> list[list[str]]:
    return [[box["name"] for box in row] for row in fabric_graph(fabric)["rows"]]


def test_large_fabric_shows_only_remarkable_adapters() -> None:
    fabric = fleet_pb2.Fabric(subnet_managers=[agent_pb2.SubnetManager(guid="h1", state="master")])
    leaf, spine = (agent_pb2.LinkEnd(guid=name, name=name) for name in ("leaf", "spine"))
    fabric.topology.devices.add(guid="leaf")
    for state in ("up", "lost"):
        fabric.topology.links.add(a=leaf, b=spine, state=state)
    for name in (f"h{number}" for number in range(30)):
        adapter = agent_pb2.LinkEnd(guid=name, name=name, port_guid=name)
        fabric.topology.links.add(a=adapter, b=leaf, state="lost" if name == "h2" else "up")
    assert rows(fabric) == [["spine"], ["leaf"], ["28 adapters", "h1", "h2"]]
    faults = {(edge["a"], edge["state"]) for edge in fabric_graph(fabric)["edges"] if edge["state"] != "up"}
    assert faults == {("leaf", "degraded"), ("h2", "lost")}


def test_roce_ports_surround_their_subnet() -> None:
    ports = [fleet_pb2.FabricPort(node_id=node, hca="rxe0", port=1, state="ACTIVE") for node in "ba"]
    assert rows(fleet_pb2.Fabric(ports=ports)) == [["subnet"], ["a rxe0/1", "b rxe0/1"]]
