"""Pairs the adapter ports of two nodes into rails, and grades measured bandwidth.

A rail is a pair of ports, one on each node. Ports with the same name are paired first, because identical
nodes are usually cabled alike. The remaining ports are paired in natural sort order.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter

from akv.v1 import agent_pb2
from akv.v1 import fleet_pb2 as pb
from controlplane.fleet.leader.inventory.facts import NodeFacts, port_id

ACTIVE, ETHERNET = "ACTIVE", "Ethernet"
# Minimum fractions of the link rate for the grades "good" and "slow". Even a healthy link loses a few percent
# to headers and line coding.
GOOD_SHARE, SLOW_SHARE = 0.90, 0.70
_DIGITS = re.compile(r"(\d+)")

Port = agent_pb2.IbPort


@dataclass(frozen=True, slots=True)
class NodePorts:
    """A node's ports, and the fabric name of each active port."""

    name: str
    ports: Sequence[Port]
    fabrics: Mapping[tuple[str, int], str]


def node_ports(facts: NodeFacts, fabric_of: Callable[[Port], str] = attrgetter("fabric")) -> NodePorts:
    ports = sorted(facts.ports, key=_natural_sort_key)
    fabrics = {port_id(port): fabric_of(port) for port in ports if port.state == ACTIVE}
    return NodePorts(facts.node_id, ports, fabrics)


def pair_rails(client: NodePorts, server: NodePorts, fabric: str = "") -> list[pb.Rail]:
    """Pair ports on every shared fabric, or only on `fabric`.

    Returns:
        One rail per pair. A port without a counterpart gets a rail with `problem` set.
    """
    shared = set(client.fabrics.values()) & set(server.fabrics.values()) - {""}
    selected = sorted(shared & {fabric} if fabric else shared)
    return [rail for name in selected for rail in _pair_on_fabric(client, server, name)]


def grade(average_gbps: float, rate_gbps: int) -> tuple[float, pb.RailGrade.ValueType]:
    """Return the bandwidth as a fraction of the link rate, and its grade."""
    if rate_gbps <= 0:
        return 0.0, pb.RAIL_GRADE_UNSPECIFIED
    share = average_gbps / rate_gbps
    if share >= GOOD_SHARE:
        return share, pb.RAIL_GRADE_GOOD
    return share, pb.RAIL_GRADE_SLOW if share >= SLOW_SHARE else pb.RAIL_GRADE_BAD


def link_rate(client: Port | None, server: Port | None) -> int:
    """Return the slower link's rate in Gb/s, or 0 if a port is unknown."""
    return min(client.rate_gbps, server.rate_gbps) if client is not None and server is not None else 0


def find_port(ports: Iterable[Port], hca: str, number: int) -> Port | None:
    return next((port for port in ports if port_id(port) == (hca, number)), None)


def _pair_on_fabric(client: NodePorts, server: NodePorts, fabric: str) -> list[pb.Rail]:
    client_ports, server_ports = _ports_on(client, fabric), _ports_on(server, fabric)
    same = [key for key in client_ports if key in server_ports]
    rest = [[ports[key] for key in ports if key not in same] for ports in (client_ports, server_ports)]
    pairs = [(client_ports[key], server_ports[key]) for key in same] + list(zip(*rest, strict=False))
    rails = [_rail(fabric, one, other) for one, other in pairs]
    for side, other, unmatched in ((client, server, rest[0]), (server, client, rest[1])):
        for port in unmatched[min(map(len, rest)) :]:
            rails.append(
                _unpaired_rail(
                    fabric, port, _no_counterpart_error(port, side, other), on_client=side is client
                )
            )
    return rails


def _rail(fabric: str, client: Port, server: Port) -> pb.Rail:
    differ = client.link_layer != server.link_layer
    return pb.Rail(
        fabric=fabric,
        client_hca=client.hca,
        client_port=client.port,
        server_hca=server.hca,
        server_port=server.port,
        link_layer=client.link_layer,
        rate_gbps=link_rate(client, server),
        problem=f"one side is {client.link_layer}, the other {server.link_layer}" if differ else "",
    )


def _no_counterpart_error(port: Port, side: NodePorts, other: NodePorts) -> str:
    same = find_port(other.ports, *port_id(port))
    state = f", where {_name(same)} is {same.state or 'in an unknown state'}" if same is not None else ""
    if same is not None and same.state == ACTIVE:
        state = f", where {_name(same)} is on {other.fabrics[port_id(same)] or 'no fabric'}"
    return f"{_name(port)} of {side.name} has no counterpart on {other.name}{state}"


def _unpaired_rail(fabric: str, port: Port, problem: str, on_client: bool) -> pb.Rail:
    rail = pb.Rail(fabric=fabric, link_layer=port.link_layer, problem=problem)
    if on_client:
        rail.client_hca, rail.client_port = port.hca, port.port
    else:
        rail.server_hca, rail.server_port = port.hca, port.port
    return rail


def _ports_on(side: NodePorts, fabric: str) -> dict[tuple[str, int], Port]:
    return {port_id(port): port for port in side.ports if side.fabrics.get(port_id(port)) == fabric}


def _natural_sort_key(port: Port) -> tuple[list[tuple[int, str]], int]:
    """Sort mlx5_2 before mlx5_10."""
    parts = [part for part in _DIGITS.split(port.hca) if part]
    return [(int(part), "") if part.isdecimal() else (-1, part) for part in parts], port.port


def _name(port: Port) -> str:
    return f"{port.hca}/{port.port}"
