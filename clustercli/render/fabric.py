"""Output of `fabric-test` and `fabric-scan`."""

from __future__ import annotations

from typing import Any

from rich.console import RenderableType

from clustercli.render.common import new_table, time_text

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
    bandwidth = f"{result['average_gbps']:.1f} Gb/s"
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
            f"{result['average_gbps']:.1f} Gb/s" if measured else "",
            f"{result['peak_gbps']:.1f} Gb/s" if measured else "",
            f"{100 * result['share']:.0f} %" if measured and graded else "",
            result["grade"] if graded else "failed" if result["error"] else "not graded",
            result["error"],
        )
    return table


def scan_text(document: Document) -> RenderableType:
    return f"{document['output']}\n\n{_scan_origin(document)}"


def map_text(document: Document) -> RenderableType:
    """Render the leader's latest scan of one fabric in full."""
    [scan] = document["maps"]
    return f"{scan['error'] or scan['output']}\n\n{_scan_origin(scan)} at {time_text(scan['at'])}"


def _scan_origin(scan: Document) -> str:
    location = f"{scan['node_id']} {scan['hca']}/{scan['port']}"
    return f"seen from {location} in {scan['duration_seconds']:.1f} s"


def maps_table(document: Document) -> RenderableType:
    """Summarise the leader's latest scan of each fabric."""
    if not document["maps"]:
        return (
            "No InfiniBand fabric is mapped: no node has a working port, or the leader was only just elected"
        )
    table = new_table("InfiniBand fabrics", ("fabric", "seen from", "at", "duration", "devices", "problem"))
    for scan in document["maps"]:
        table.add_row(
            scan["fabric"],
            f"{scan['node_id']} {scan['hca']}/{scan['port']}",
            time_text(scan["at"]),
            f"{scan['duration_seconds']:.1f} s",
            f"{scan['switches']} switches, {scan['adapters']} adapters, {scan['routers']} routers",
            scan["error"],
        )
    return table
