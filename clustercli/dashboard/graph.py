"""Arranges a fabric in rows for drawing: spine switches on top, then leaf switches, then adapters."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from typing import Any

from akv.v1 import fleet_pb2 as pb

# If a fabric has more adapters than this, each switch's adapters are drawn as one box. An adapter keeps its
# own box if it has a faulty link, a subnet manager or several neighbours.
MAX_ADAPTERS = 12


@dataclass(slots=True)
class _Box:
    """A device. `links` holds the (state, description) of its links, by the ID of the neighbour."""

    name: str
    switch: bool
    note: str = ""
    links: dict[str, list[tuple[str, str]]] = field(default_factory=lambda: defaultdict(list))


@dataclass(frozen=True, slots=True)
class _Edge:
    a: str
    b: str
    state: str
    text: str


def fabric_graph(fabric: pb.Fabric) -> dict[str, Any]:
    """Lay out a fabric as a graph. Parallel links become one edge.

    Returns:
        A dict with `rows` and `edges`. The rows run from top to bottom, and list boxes with the keys `id`,
        `name`, `switch` and `note`. An edge has the box IDs `a` and `b`, a `state` and a `text`.
    """
    boxes = _scanned_boxes(fabric) if fabric.topology.devices else _subnet_boxes(fabric)
    if sum(not box.switch for box in boxes.values()) > MAX_ADAPTERS:
        _collapse_adapters(boxes)
    edges = [_edge(a, b, links) for a, box in boxes.items() for b, links in box.links.items() if a < b]
    return {
        "rows": [
            [
                {"id": key, "name": boxes[key].name, "switch": boxes[key].switch, "note": boxes[key].note}
                for key in row
            ]
            for row in _rows(boxes)
        ],
        # Faulty links come last, so that they are drawn on top.
        "edges": [asdict(edge) for edge in sorted(edges, key=lambda edge: edge.state != "up")],
    }


def _connect(boxes: dict[str, _Box], a: str, b: str, state: str, text: str) -> None:
    boxes[a].links[b].append((state, text))
    boxes[b].links[a].append((state, text))


def _scanned_boxes(fabric: pb.Fabric) -> dict[str, _Box]:
    nodes = {port.port_guid: f"{port.node_id} {port.hca}" for port in fabric.ports if port.port_guid}
    managers = {manager.guid: f"{manager.state} SM" for manager in fabric.subnet_managers}
    boxes: dict[str, _Box] = {}
    for link in fabric.topology.links:
        for end in (link.a, link.b):
            box = boxes.setdefault(
                end.guid, _Box(nodes.get(end.port_guid, end.name), switch=not end.port_guid)
            )
            box.note = managers.get(end.port_guid or end.guid, box.note)
        text = (
            f"{link.a.name} port {link.a.port} - {link.b.name} port {link.b.port}: {link.state} {link.mode}"
        )
        _connect(boxes, link.a.guid, link.b.guid, link.state, text)
    return boxes


def _subnet_boxes(fabric: pb.Fabric) -> dict[str, _Box]:
    """Return a box per port, linked to one box for the subnet, for a fabric whose switches are unknown."""
    boxes = {"subnet": _Box("subnet", switch=True)}
    for port in fabric.ports:
        name = f"{port.node_id} {port.hca}/{port.port}"
        boxes[name] = _Box(name, switch=False)
        _connect(boxes, "subnet", name, "up" if port.state == "ACTIVE" else "lost", f"{name}: {port.state}")
    return boxes


def _collapse_adapters(boxes: dict[str, _Box]) -> None:
    for key, switch in list(boxes.items()):
        plain = [
            other
            for other, links in switch.links.items()
            if switch.switch and _is_plain_adapter(boxes[other]) and all(state == "up" for state, _ in links)
        ]
        if len(plain) > 1:
            for other in plain:
                del boxes[other], switch.links[other]
            boxes[f"{key}/adapters"] = _Box(f"{len(plain)} adapters", switch=False)
            _connect(boxes, key, f"{key}/adapters", "up", "all links are up")


def _is_plain_adapter(box: _Box) -> bool:
    return not box.switch and not box.note and len(box.links) == 1


def _rows(boxes: dict[str, _Box]) -> list[list[str]]:
    """Group the boxes into rows by their distance from an adapter, farthest first.

    The adapters form the last row, sorted by the switch that they connect to.
    """

    def names(keys: Iterable[str]) -> list[tuple[str, str]]:
        return sorted((boxes[key].name, key) for key in keys)

    adapters = [key for key, box in boxes.items() if not box.switch]
    rows = [sorted(adapters, key=lambda key: (names(boxes[key].links), boxes[key].name))]
    remaining = boxes.keys() - adapters
    while remaining:
        row = {other for key in rows[0] for other in boxes[key].links} & remaining or remaining
        rows.insert(0, [key for _, key in names(row)])
        remaining = remaining - row
    return rows


def _edge(a: str, b: str, links: list[tuple[str, str]]) -> _Edge:
    states = {state for state, _ in links}
    return _Edge(a, b, states.pop() if len(states) == 1 else "degraded", "\n".join(text for _, text in links))
