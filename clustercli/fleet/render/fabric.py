"""Output of the commands of `fleet fabrics`."""

from __future__ import annotations

from typing import Any

from rich.console import Group, RenderableType

from clustercli.render.common import new_table

Document = dict[str, Any]


def rail_text(rail: Document) -> str:
    """Describe a rail (a pair of adapter ports), for example `mlx5_0/1 → mlx5_0/1 on ib0`."""
    if not rail["client_hca"] and not rail["server_hca"]:
        return "TCP between the nodes' addresses"
    location = f" on {rail['fabric']}" if rail["fabric"] else ""
    return f"{_port(rail, 'client')} → {_port(rail, 'server')}{location}"


def _port(rail: Document, side: str) -> str:
    hca = rail[f"{side}_hca"]
    return f"{hca}/{rail[f'{side}_port'] or 1}" if hca else "none"


def result_text(result: Document) -> str:
    if result["error"]:
        return f"failed: {result['error']}"
    bandwidth = f"{_gbps(result['average_gbps'])} Gb/s"
    if result["grade"] == "unspecified":
        return f"{bandwidth}, not graded: the link's rate is not known"
    return f"{result['grade']}: {bandwidth}, {100 * result['share']:.0f} % of {result['rate_gbps']} Gb/s"


def rails_table(document: Document) -> RenderableType:
    title = f"{document['client_node']} to {document['server_node']}, {document['seconds']} s each"
    table = new_table(title, ("rail", "link", "average", "peak", "% of link", "grade", "problem"))
    for result in document["rails"]:
        graded = result["grade"] != "unspecified"
        measured = not result["error"]
        table.add_row(
            rail_text(result),
            f"{result['link_layer']} {result['rate_gbps']} Gb/s" if result["rate_gbps"] else "",
            f"{_gbps(result['average_gbps'])} Gb/s" if measured else "",
            f"{_gbps(result['peak_gbps'])} Gb/s" if measured else "",
            f"{100 * result['share']:.0f} %" if measured and graded else "",
            result["grade"] if graded else "failed" if result["error"] else "not graded",
            result["error"],
        )
    return table


def _gbps(value: float) -> str:
    return f"{value:.1f}" if value >= 1 else f"{value:.2g}"


def matrix_table(document: Document) -> RenderableType:
    """Render each pair's slowest rail, followed by the rails that did not pass."""
    nodes = document["nodes"]
    cells = {(pair["client_node"], pair["server_node"]): _matrix_cell(pair) for pair in document["pairs"]}
    table = new_table("Gb/s of the slowest rail", ("from \\ to", *nodes))
    for client in nodes:
        table.add_row(client, *(cells.get((client, server), "-") for server in nodes))
    remarks = []
    for pair in (pair for pair in document["pairs"] if not pair["passed"]):
        problems = [
            f"{rail_text(rail)}: {result_text(rail)}" for rail in pair["rails"] if rail["grade"] != "good"
        ]
        remarks += [
            f"{pair['client_node']} to {pair['server_node']}: {text}" for text in problems or [pair["error"]]
        ]
    return Group(table, *remarks)


def _matrix_cell(pair: Document) -> str:
    rails = pair["rails"]
    if pair["error"] or any(rail["error"] for rail in rails):
        return "failed"
    worst = min(rails, key=lambda rail: rail["share"])["grade"]
    return _gbps(min(rail["average_gbps"] for rail in rails)) + (
        f" {worst}" if worst in {"slow", "bad"} else ""
    )


def managers_text(managers: list[Document]) -> str:
    return "\n".join(
        f"{one['state']} {one['guid']} (LID {one['lid']}, priority {one['priority']})" for one in managers
    )


def fabrics_table(document: Document) -> RenderableType:
    if not document["fabrics"]:
        return "No fabrics: no node reports an active InfiniBand or RoCE port"
    table = new_table(
        "fabrics",
        ("fabric", "kind", "nodes", "switches", "adapters", "links", "subnet managers", "scanned", "state"),
    )
    for fabric in document["fabrics"]:
        scanned = fabric["scan_age_seconds"] is not None
        table.add_row(
            fabric["name"],
            fabric["kind"],
            str(len(fabric["node_ids"])),
            str(fabric["switches"]) if scanned else "",
            str(fabric["adapters"]),
            str(fabric["links"]) if scanned else "",
            managers_text(fabric["subnet_managers"]),
            f"{fabric['scan_age_seconds']:.0f} s ago" if scanned else "",
            "problems" if fabric["problems"] else "ok",
        )
    return Group(
        table, *(f"{one['name']}: {text}" for one in document["fabrics"] for text in one["problems"])
    )


def fabric_details(document: Document) -> RenderableType:
    [fabric] = document["fabrics"]
    ports = new_table("node ports", ("node", "port", "state", "rate", "MTU", "GUID"))
    for port in fabric["ports"]:
        name, rate = f"{port['hca']}/{port['port']}", f"{port['rate_gbps']} Gb/s"
        ports.add_row(port["node_id"], name, port["state"], rate, str(port["mtu"] or ""), port["port_guid"])
    topology = _topology_tables(fabric["topology"]) if fabric["topology"] else []
    return Group(
        f"name in model profiles: {', '.join(fabric['labels']) or 'none'}\n",
        ports,
        *topology,
        fabrics_table(document),
    )


def scan_text(document: Document) -> RenderableType:
    topology = document["topology"]
    managers = managers_text(topology["subnet_managers"]), topology["subnet_managers_error"]
    origin = f"{document['node_id']} {document['hca']}/{document['port']}"
    return Group(
        *_topology_tables(topology),
        "subnet managers",
        *filter(None, managers),
        f"\nseen from {origin} in {document['duration_seconds']:.1f} s",
    )


def _topology_tables(topology: Document) -> list[RenderableType]:
    devices = new_table("devices", ("name", "kind", "GUID", "ports"))
    for device in sorted(topology["devices"], key=lambda device: device["kind"] != "switch"):
        devices.add_row(device["name"], device["kind"], device["guid"], str(device["ports"]))
    links = new_table("links", ("from", "to", "mode", "Gb/s", "expected", "state"))
    for link in topology["links"]:
        ends = (f"{link[end]['name']} port {link[end]['port']}" for end in ("a", "b"))
        links.add_row(
            *ends, link["mode"], f"{link['rate_gbps']:g}", f"{link['expected_gbps']:g}", link["state"]
        )
    return [devices, links]
